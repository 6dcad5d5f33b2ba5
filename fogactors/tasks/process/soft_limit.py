"""The soft time limit of a task in a child process."""

from __future__ import annotations

import logging
import signal
from collections.abc import Generator
from contextlib import contextmanager
from traceback import walk_stack
from types import FrameType
from typing import Final

from fogactors.errors import SoftTimeLimitExceeded
from fogactors.tasks.process.channel import Channel

_UNINTERRUPTIBLE: Final = {each.__code__ for each in (logging.Handler.handle, Channel.send, Channel.read_frame)}
"""The functions that postpone a soft time limit, because they would suppress its exception or leave a partial frame."""
SOFT_LIMIT_RETRY_S: Final = 0.0005


@contextmanager
def soft_time_limit(seconds: float | None, kind: type[Exception] = SoftTimeLimitExceeded) -> Generator[None]:
    """Raise an exception of class `kind` in the block after `seconds`. Only the main thread can use this function."""
    if seconds is None:
        yield
        return

    def interrupt(_signal: int, frame: FrameType | None) -> None:
        if any(each.f_code in _UNINTERRUPTIBLE for each, _ in walk_stack(frame)):
            signal.setitimer(signal.ITIMER_REAL, SOFT_LIMIT_RETRY_S)
            return
        raise kind(f"the task exceeded its soft time limit of {seconds:g} s")

    previous = signal.signal(signal.SIGALRM, interrupt)
    signal.setitimer(signal.ITIMER_REAL, seconds)
    try:
        yield
    finally:
        signal.setitimer(signal.ITIMER_REAL, 0)
        signal.signal(signal.SIGALRM, previous)
