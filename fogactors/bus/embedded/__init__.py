"""A broker inside the process, for `fogactors.bus.embedded.client.MemoryBus`."""

from fogactors.bus.embedded.broker import MemoryBroker
from fogactors.bus.embedded.faults import Faults
from fogactors.bus.embedded.queue import QueueDepth

__all__ = ["Faults", "MemoryBroker", "QueueDepth"]
