"""Estimate the round-trip time to a server from ordinary requests, without any additional traffic."""

import math
from collections import deque
from typing import Final

REMOTE_S: Final = 0.02
"""The minimum round-trip time in seconds at which a worker hides latency with extra prefetching and requests."""
SAMPLES: Final = 4
TIMEOUT_ROUND_TRIPS: Final = 8
"""The number of round trips added to a timeout. A request may have to connect, start TLS, log in and load a script."""
MAX_EXTENSION_S: Final = 8


class RoundTrip:
    """The round-trip time to a server.

    The estimate is the minimum of the latest samples, because a slow request or a busy event loop can only add time.

    Attributes:
        seconds: The estimate, or 0 before the first sample.
        sampled_at: The event loop time of the latest sample.
    """

    def __init__(self) -> None:
        self.seconds = 0.0
        self._samples: deque[float] = deque(maxlen=SAMPLES)
        self.sampled_at = -math.inf

    def record(self, sent_at: float, now: float) -> None:
        """Record a reply. Overlapping requests count once, so that a single stall cannot replace all samples."""
        if sent_at >= self.sampled_at:
            self.sampled_at = now
            self._samples.append(now - sent_at)
            self.seconds = min(self._samples)

    def extend(self, timeout_s: float) -> float:
        """Adapt a timeout that was chosen for a LAN. Only whole seconds are added, so it is unchanged on a LAN."""
        return timeout_s + min(int(TIMEOUT_ROUND_TRIPS * self.seconds), MAX_EXTENSION_S)
