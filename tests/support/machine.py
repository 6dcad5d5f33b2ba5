"""The clocks of a machine that sleeps, reboots and has a wrong system time."""

from __future__ import annotations

import time
from asyncio import Future
from typing import Any


class Machine:
    """A time source that runs at real speed, except when a test moves it. Event loops keep their real clocks.

    Attributes:
        error_s: The error of the system clock, in seconds.
    """

    def __init__(self) -> None:
        self.error_s = 0.0
        self._skipped_s = self._booted_at = 0.0
        self._boots = 0

    def monotonic(self) -> float:
        return time.monotonic() + self._skipped_s - self._booted_at

    def unix_time(self) -> float:
        return time.time() + self._skipped_s + self.error_s

    def boot_id(self) -> str:
        return f"boot {self._boots}"

    def expect_thread(self, done: Future[Any]) -> None:
        pass

    def sleep(self, seconds: float) -> None:
        """Let time pass at once, as a suspended laptop experiences it."""
        self._skipped_s += seconds

    def reboot(self, *, downtime_s: float, error_s: float = 0.0) -> None:
        self.sleep(downtime_s)
        self._booted_at += self.monotonic()
        self._boots, self.error_s = self._boots + 1, error_s
