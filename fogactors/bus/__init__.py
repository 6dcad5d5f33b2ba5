"""Broker access: the `Bus` protocol and its in-process implementation."""

from fogactors.bus.base import (
    MAX_BODY,
    Bus,
    BusStats,
    Consumer,
    Death,
    Delivery,
    DeliveryHandler,
    LostHandler,
    Message,
    QueueInfo,
)
from fogactors.bus.embedded import Faults, MemoryBroker, QueueDepth
from fogactors.bus.embedded.client import MemoryBus

__all__ = [
    "MAX_BODY",
    "Bus",
    "BusStats",
    "Consumer",
    "Death",
    "Delivery",
    "DeliveryHandler",
    "Faults",
    "LostHandler",
    "MemoryBroker",
    "MemoryBus",
    "Message",
    "QueueDepth",
    "QueueInfo",
]
