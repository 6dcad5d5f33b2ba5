"""`fogactors migrate`: move what waits in a `fogactors up` to a RabbitMQ and a Redis."""

from __future__ import annotations

from collections import Counter
from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import asynccontextmanager
from dataclasses import replace
from pathlib import Path
from typing import Annotated, Final

import typer
from msgspec import structs

from fogactors import errors
from fogactors.bus.hosts import parse_hosts
from fogactors.cli.common import Json, in_loop, load_settings, print_json, print_line, print_stderr
from fogactors.config.settings import Settings, with_tls
from fogactors.errors import ConfigError, FogError, RemoteError
from fogactors.journal import NAME, Journal
from fogactors.messaging.rpc_client import RPCClient
from fogactors.ops.migrate import MIGRATION, Moved, Step, take_step
from fogactors.runtime.connect import embedded_servers
from fogactors.runtime.discovery import data_directory, find_for_command, use
from fogactors.runtime.instance import running_instance
from fogactors.wire.url import MEMORY

ANSWER_S: Final = 3600.0
"""Time for a step. The longest copies the store."""
EXIT_LEFT: Final = 1

Take = Callable[[Step], Awaitable[Moved]]


@in_loop
async def migrate(
    to: Annotated[str, typer.Option("--to", metavar="URL", help="The new RabbitMQ, amqp://user:password@host/vhost.")],
    store: Annotated[
        str | None, typer.Option("--store", metavar="URL", help="The new Redis, redis://user:password@host/0.")
    ] = None,
    data: Annotated[
        Path | None,
        typer.Option("--data", metavar="DIR", help="The data of a `fogactors up` that does not run; by default yours."),
    ] = None,
    json: Json = False,
) -> int:
    """Move what waits in `fogactors up` to a RabbitMQ and a Redis.

    It can be repeated. Exits 1 while something is left."""
    settings = load_settings(is_client=False)
    to = with_tls(to, settings.tls)
    if store is not None:
        store = with_tls(store, settings.tls)
        if not store.startswith(("redis://", "rediss://")):
            raise ConfigError("--store is the URL of a Redis, such as redis://user:password@host/0")
    counts, last = Counter[str](), Moved(counts={})
    async with _source(settings, to, data) as take:
        for step in (Step(part=part, to=to, store=store) for part in ("store", "queues", "letters")):
            moved = await take(step)
            counts.update(moved.counts)
            while moved.left and moved.counts:
                print_stderr(f"{counts.total():,} moved, {moved.left:,} or more wait")
                moved = await take(structs.replace(step, after=moved.after))
                counts.update(moved.counts)
            last = moved if step.part == "queues" else last
    if json:
        print_json({"moved": counts, "left": last.left, "held": last.held})
    else:
        for name, count in (+counts).items():
            print_line(f"{count:>9,}  {name}")
    if store is None:
        print_stderr(
            "schedules, results, cancellations, steps and idempotency keys stay here; --store names a Redis for them"
        )
    for queue in last.full:
        print_stderr(f"the new broker takes no more for {queue}; start workers there")
    if last.left or last.held:
        print_stderr(
            f"{last.left + last.held:,} messages are left, {last.held:,} of them with workers; run this again later"
        )
        return EXIT_LEFT
    return 0


@asynccontextmanager
async def _source(settings: Settings, to: str, data: Path | None) -> AsyncGenerator[Take]:
    """Provide a function that takes a step: in the `fogactors up` that runs, or else here, with its data."""
    link = find_for_command() if data is None else None
    running = use(link) if link and running_instance(link) else None
    if running is not None:
        if parse_hosts(to).hosts == parse_hosts(running.url).hosts:
            raise ConfigError("--to names the `fogactors up` itself; name the new broker")
        async with RPCClient(running.url, name="fogactors migrate") as client:

            async def call(step: Step) -> Moved:
                try:
                    return await client.call(MIGRATION, step, returns=Moved, timeout=ANSWER_S)
                except RemoteError as error:
                    kind = getattr(errors, error.type, None)
                    if isinstance(kind, type) and issubclass(kind, FogError):
                        raise kind(error.detail) from None
                    raise

            yield call
        return
    folder = data or (link.resolve().parent if link else data_directory())
    if not (folder / NAME).is_file():
        raise ConfigError(f"no `fogactors up` runs, and {folder} has no data of one")
    inside = replace(settings, bus=replace(settings.bus, url=MEMORY), store=replace(settings.store, url=MEMORY))
    async with Journal.open(folder) as journal, embedded_servers(inside, journal) as (broker, keyspace):
        yield lambda step: take_step(settings, broker, keyspace, step)
