"""Run real RabbitMQ, Redis, PostgreSQL and Mosquitto servers on this machine for development and tests.

From a shell, use ``python -m tests.services start | stop | status | run -- COMMAND``. In an asyncio test::

    async with RabbitMQ("4.3") as broker, RedisServer() as redis:
        connection = await aio_pika.connect(broker.amqp_url)
        await broker.kill9()
        boot = await broker.restart()  # same ports, same data

Entering the context raises `ServiceUnavailable` if this machine cannot run the server, or `ServiceFailed` if the server
fails to start. `skip_or_fail` turns `ServiceUnavailable` into a skip locally and a failure in CI.
"""

from tests.services.errors import ServiceFailed, ServiceUnavailable, service_url, skip_or_fail
from tests.services.mosquitto import Mosquitto
from tests.services.postgresql import PostgreSQL
from tests.services.rabbitmq import RabbitMQ
from tests.services.redis_server import RedisServer
from tests.services.server import Boot

__all__ = [
    "Boot",
    "Mosquitto",
    "PostgreSQL",
    "RabbitMQ",
    "RedisServer",
    "ServiceFailed",
    "ServiceUnavailable",
    "service_url",
    "skip_or_fail",
]
