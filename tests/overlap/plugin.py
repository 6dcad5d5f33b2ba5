"""A pytest plugin that saves each test's duration, and the marks of all processes that ran during the test."""

import os
import sys
import time
from collections.abc import Generator
from functools import cache
from pathlib import Path

import msgspec
import numpy as np
import pytest

from tests.overlap.probe import sitecustomize as probe

FOLDER = Path(__file__).parents[2] / "build/overlap"


class Record(msgspec.Struct):
    test: str
    seconds: float
    is_fast: bool
    marks: bytes

    @property
    def slots(self) -> np.ndarray:
        return np.frombuffer(self.marks, np.uint32)


@cache
def start_marking() -> np.ndarray:
    """Return the marks of this process, and of those that it starts from now on."""
    os.environ.pop("PYTEST_PLUGINS", None)  # Some tests run pytest on their own files.
    path = FOLDER / f"{os.getpid()}.marks"
    path.write_bytes(bytes(probe.SLOTS))
    path.chmod(0o666)  # Some tests start processes as other users.
    os.environ[probe.VARIABLE] = str(path)
    return np.frombuffer(probe.watch(str(path)), np.bool_)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_protocol(item: pytest.Item) -> Generator[None, object, object]:
    marks = start_marking()
    sys.monitoring.restart_events()
    began = time.perf_counter()
    result = yield
    seconds = time.perf_counter() - began

    slots = np.flatnonzero(marks).astype(np.uint32)
    marks[slots] = False
    is_fast = not any(map(item.get_closest_marker, ("system", "expensive", "slow")))
    with (FOLDER / f"{os.getpid()}.jsonl").open("ab") as file:
        file.write(msgspec.json.encode(Record(item.nodeid, seconds, is_fast, slots.tobytes())) + b"\n")
    return result
