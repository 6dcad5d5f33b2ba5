"""An in-process message broker. `fogactors.bus.embedded.client.MemoryBus` is its client."""

from fogactors.bus.embedded.broker import MemoryBroker
from fogactors.bus.embedded.faults import Faults
from fogactors.bus.embedded.queue import QueueDepth

__all__ = ["Faults", "MemoryBroker", "QueueDepth"]
