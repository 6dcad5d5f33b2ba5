"""A broker inside the process, for `fogactors.bus.embedded.client.MemoryBus`."""

from fogactors.bus.embedded.broker import MemoryBroker, QueueDepth
from fogactors.bus.embedded.faults import Faults

__all__ = ["Faults", "MemoryBroker", "QueueDepth"]
