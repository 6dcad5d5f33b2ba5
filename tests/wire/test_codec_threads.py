"""Using a message type for the first time from two threads at once."""

import subprocess
import sys

import pytest

pytestmark = pytest.mark.system

# The annotation is evaluated while msgspec builds the decoder, which lets the other thread run at that moment.
PROGRAM = """
import threading

from msgspec import Struct

from fogactors.wire.codec import decode

building, decoded = threading.Event(), threading.Event()


def slow_type():
    if threading.current_thread() is not threading.main_thread():
        building.set()
        decoded.wait(0.2)
    return int


class Inner(Struct):
    number: "slow_type()"


class Outer(Struct):
    inner: Inner


threading.Thread(target=decode, args=(b'{"inner": {"number": 1}}', Outer)).start()
building.wait(30)
print(decode(b'{"inner": {"number": 2}}', Outer).inner.number)
decoded.set()
"""


def test_concurrent_first_use_does_not_crash_interpreter():
    done = subprocess.run([sys.executable, "-c", PROGRAM], capture_output=True, text=True, timeout=60, check=False)
    assert (done.returncode, done.stdout) == (0, "2\n"), done.stderr
