"""An in-process message broker. `fogactors.embedded.broker.client.MemoryBus` is its client."""

from fogactors.embedded.broker.broker import MemoryBroker
from fogactors.embedded.broker.faults import Faults
from fogactors.embedded.broker.queue import QueueDepth

__all__ = ["Faults", "MemoryBroker", "QueueDepth"]
