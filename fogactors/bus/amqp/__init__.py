"""The `Bus` implementation for RabbitMQ: a custom AMQP 0-9-1 client built on `asyncio.Protocol`.

`bus.py` is the top layer and `frames.py` is the bottom layer. In between, `connection.py` manages the connection and
its channels, and `publisher.py` and `consumer.py` implement publishing and consuming on those channels.
"""

from fogactors.bus.amqp.bus import AmqpBus

__all__ = ["AmqpBus"]
