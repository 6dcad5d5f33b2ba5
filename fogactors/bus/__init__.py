"""The broker client.

Start reading at `base`, which defines the `Bus` protocol. `amqp` implements it for RabbitMQ and `fogactors up`, and
`connect` selects the client for a URL. `admin` and `management` perform administration, and `link` is the actor that
owns a connection. The embedded broker is in `fogactors.embedded`.
"""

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
