"""Failures that tests can cause in the embedded broker.

```python
async with MemoryBroker().running() as broker:
    broker.declare(fog_topology())
    broker.faults.reject("tasks.normal")  # the next publish to this queue or exchange raises QueueFull
    broker.faults.lose_confirms()  # the next message arrives, but its publisher gets BusUnavailable
    broker.faults.confirm_delay_s = 0.2  # from now on every confirm is late
    broker.faults.redeliver("tasks.normal")  # the next message that is acked there is delivered again
    broker.faults.drop_connections()  # all consumers end, and their messages are delivered again
    broker.faults.down()  # nobody can connect ...
    broker.faults.up()  # ... until now; the queues kept their messages
```

`broker.kill_connection(bus.name)` ends the connection of one client.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable


class Faults:
    """Failures of publishes, confirms, acks and connections.

    Those with a number of times end by themselves; the others last until they are reset.

    Attributes:
        confirm_delay_s: seconds between the arrival of a message and its confirm. If that is longer than the
            publisher's timeout, the publish raises although the message has arrived.
        down_reason: why the broker is down; `None` while it is up.
        login_rejected: why logins are refused; `None` while they are accepted. Open connections stay open.
    """

    def __init__(self, drop: Callable[[str], int]) -> None:
        self._drop = drop
        self._rejections: Counter[str] = Counter()
        self._redeliver: Counter[str] = Counter()
        self._lost_confirms = 0
        self.confirm_delay_s = 0.0
        self.down_reason: str | None = None
        self.login_rejected: str | None = None

    def reject(self, name: str, times: int = 1) -> None:
        """Refuse the next publishes to an exchange or queue with `QueueFull`."""
        self._rejections[name] += times

    def lose_confirms(self, times: int = 1) -> None:
        """Take the next messages without a confirm: their publishers get `BusUnavailable`."""
        self._lost_confirms += times

    def redeliver(self, queue: str, times: int = 1) -> None:
        """Lose the next acks on a queue, so that their messages are delivered a second time."""
        self._redeliver[queue] += times

    def drop_connections(self, reason: str = "connection dropped by a fault") -> int:
        """Close every connection. Unsettled messages return to their queues. Return the number of connections."""
        return self._drop(reason)

    def down(self, reason: str = "broker down by a fault") -> None:
        """Close every connection and refuse new ones until `up`."""
        self.down_reason = reason
        self._drop(reason)

    def up(self) -> None:
        """Accept connections again. The queues have kept their messages."""
        self.down_reason = None

    # -- for the broker

    def take_rejection(self, name: str) -> bool:
        return bool(self._rejections) and _take(self._rejections, name)

    def take_redelivery(self, queue: str) -> bool:
        return bool(self._redeliver) and _take(self._redeliver, queue)

    def take_lost_confirm(self) -> bool:
        if self._lost_confirms <= 0:
            return False
        self._lost_confirms -= 1
        return True


def _take(counts: Counter[str], name: str) -> bool:
    if counts[name] <= 0:
        return False
    counts[name] -= 1
    return True
