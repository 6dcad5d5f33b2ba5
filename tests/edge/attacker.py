"""The attempts of someone who has stolen a site's token, and uses a raw AMQP client."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from itertools import count
from typing import Any

import aio_pika
import pytest
from aiormq import AMQPError
from msgspec import msgpack

from fogactors.edge.protocol import VERSION, AnyRequest, error_of
from fogactors.runtime.config.token import decode_token
from fogactors.wire.sites import ingress, reply_queue, site_login
from fogactors.wire.topology import CANARY, fog_topology
from tests.support.polling import eventually

Send = Callable[..., Awaitable[Any]]


def url_of(token: str) -> str:
    return decode_token(token)[1]


async def check_confinement(url: str, site: str, other: str) -> None:
    """Check that the broker rejects everything except a site's canaries, and its own requests and replies."""
    topology, message = fog_topology(), aio_pika.Message(b"{}")
    exchanges = ["", ingress(other), *(each.name for each in topology.exchanges)]
    queues = [ingress(site), ingress(other), reply_queue(other), "dlq", "results.success", "tasks.normal"]

    async def publish(channel, exchange: str, sent: aio_pika.Message = message) -> None:
        target = await channel.get_exchange(exchange, ensure=False) if exchange else channel.default_exchange
        await target.publish(sent, ingress(other))

    async def on_queue(channel, name: str, method: str, *args: Any, **options: Any) -> None:
        await getattr(await channel.get_queue(name, ensure=False), method)(*args, **options)

    attempts: list[Callable[[Any], Awaitable[Any]]] = [
        lambda channel: channel.declare_queue("spy", durable=True),
        lambda channel: channel.declare_queue(exclusive=True),
        lambda channel: channel.declare_exchange("spy"),
        lambda channel: channel.exchange_delete(ingress(other)),
        lambda channel: channel.queue_delete(reply_queue(site)),
        lambda channel: publish(channel, ingress(site), aio_pika.Message(b"{}", user_id=site_login(other))),
    ]
    for name in exchanges:
        if name != CANARY:
            attempts.append(lambda channel, name=name: publish(channel, name))
        for queue in (ingress(site), reply_queue(site)) if name else ():
            attempts.append(lambda channel, name=name, queue=queue: on_queue(channel, queue, "bind", name, "#"))
    for name in queues:
        attempts += [
            lambda channel, name=name: on_queue(channel, name, "get", fail=False),
            lambda channel, name=name: on_queue(channel, name, "consume", print),
            lambda channel, name=name: on_queue(channel, name, "purge"),
            lambda channel, name=name: channel.queue_delete(name),
        ]
    async with await aio_pika.connect(url) as connection:
        for attempt in attempts:
            with pytest.raises(AMQPError, match=r"ACCESS_REFUSED|user_id"):
                await attempt(await connection.channel())


@asynccontextmanager
async def requests_of(url: str, site: str, instance: str = "0000beef") -> AsyncIterator[Send]:
    """Yield a function that sends a request to the gateway, and returns its reply or raises its error."""
    numbers, replies = count(), dict[str | None, Any]()

    async def receive(reply) -> None:
        replies[reply.correlation_id] = reply

    async def send(request: AnyRequest, returns: Any = Any, *, has_user: bool = True) -> Any:
        key, user_id = f"{instance}:{next(numbers):x}", site_login(site) if has_user else None
        await exchange.publish(
            aio_pika.Message(msgpack.encode(request), type=VERSION, correlation_id=key, user_id=user_id), ""
        )
        await eventually(lambda: not has_user or key in replies, "the gateway's reply")
        if has_user and replies[key].type not in (None, "", "None"):
            raise error_of(replies[key].type, replies[key].body.decode())
        return msgpack.decode(replies[key].body, type=returns) if has_user else None

    async with await aio_pika.connect(url) as connection:
        channel = await connection.channel()
        exchange = await channel.get_exchange(ingress(site), ensure=False)
        await (await channel.get_queue(reply_queue(site), ensure=False)).consume(
            receive, no_ack=True, arguments={"x-priority": 10**6}
        )
        yield send
