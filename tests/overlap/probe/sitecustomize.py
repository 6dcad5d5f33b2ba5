"""Mark the lines and branches of fogactors that this process executes. Python imports this module at startup.

The marks are bytes in a memory-mapped file that a pytest process shares with its descendants. Unlike coverage.py, this
keeps the marks of a process that a test kills, and does not parse the source again in each of thousands of processes.
"""

import mmap
import os
import sys
from collections.abc import Callable
from types import CodeType
from zlib import crc32

VARIABLE = "FOG_OVERLAP_MARKS"
SLOTS = 2**25
"""The size of the file. About one line or branch in 300 shares its slot with another."""
PACKAGE = "/fogactors/"
CO_OPTIMIZED = 1  # Importing this flag from `inspect` would slow every process.


def slot(code: CodeType, point: str) -> int:
    """Return the position of a point's mark. It does not change when code outside the function is edited."""
    return crc32(f"{code.co_filename.rpartition(PACKAGE)[2]} {code.co_qualname} {point}".encode()) % SLOTS


def line_slot(code: CodeType, line: int) -> int:
    return slot(code, f"line {line - code.co_firstlineno}")


def is_measured(code: CodeType) -> bool:
    """Return whether this is a function of the package. Module and class bodies run on import, which proves nothing."""
    return bool(code.co_flags & CO_OPTIMIZED) and PACKAGE in code.co_filename and ".cache/" not in code.co_filename


def watch(path: str) -> mmap.mmap:
    """Start marking in the given file."""
    with open(path, "r+b") as file:  # noqa: PTH123 - importing pathlib would slow every process
        marks = mmap.mmap(file.fileno(), SLOTS, trackfd=False)
    monitoring = sys.monitoring
    tool, events = monitoring.COVERAGE_ID, monitoring.events

    def on_start(code: CodeType, offset: int) -> object:
        if is_measured(code):
            monitoring.set_local_events(tool, code, events.LINE | events.BRANCH_LEFT | events.BRANCH_RIGHT)
        return monitoring.DISABLE

    def on_line(code: CodeType, line: int) -> object:
        marks[line_slot(code, line)] = 1
        return monitoring.DISABLE

    def on_branch(side: str) -> Callable[..., object]:
        def mark(code: CodeType, offset: int, destination: int) -> object:
            marks[slot(code, f"{side} {offset}")] = 1
            return monitoring.DISABLE

        return mark

    monitoring.use_tool_id(tool, "overlap")
    monitoring.register_callback(tool, events.PY_START, on_start)
    monitoring.register_callback(tool, events.LINE, on_line)
    monitoring.register_callback(tool, events.BRANCH_LEFT, on_branch("left"))
    monitoring.register_callback(tool, events.BRANCH_RIGHT, on_branch("right"))
    monitoring.set_events(tool, events.PY_START)
    return marks


if __name__ == "sitecustomize" and os.access(os.environ.get(VARIABLE, ""), os.W_OK):
    watch(os.environ[VARIABLE])
