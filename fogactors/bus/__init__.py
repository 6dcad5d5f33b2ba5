"""Broker access: the `Bus` protocol, which the `amqp` and `embedded` packages implement."""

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

__all__ = [
    "MAX_BODY",
    "Bus",
    "BusStats",
    "Consumer",
    "Death",
    "Delivery",
    "DeliveryHandler",
    "LostHandler",
    "Message",
    "QueueInfo",
]
