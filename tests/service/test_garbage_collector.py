"""Test that the library leaves the application's garbage collector alone."""

import subprocess
import sys

import pytest

pytestmark = pytest.mark.system

APPLICATION = """
import gc, traceback

calls = []

def spy_on(name):
    setattr(gc, name, lambda *args: calls.append(f"gc.{name} in {traceback.extract_stack()[-2]}"))

for name in ("disable", "enable", "freeze", "unfreeze", "collect", "set_threshold"):
    spy_on(name)

from fogactors import *
from fogactors.store.connect import create_store

shop = Service("shop", url="memory://shop")

@shop.task(name="noop")
def noop() -> None: ...

shop.blocking.submit(noop)
create_store("redis://127.0.0.1", "shop")
assert not calls, calls
"""


@pytest.mark.slow
def test_library_does_not_touch_the_garbage_collector():
    subprocess.run([sys.executable, "-c", APPLICATION], check=True, timeout=60)
