"""Commands to running roles, `fogactors ping`, `pause`, `resume` and `drain`, and about tasks, `cancel` and `where`."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager
from functools import cache
from typing import Annotated, Final

import anyio
import typer

from fogactors.cli.common import Json, in_loop, print_json, print_result, print_stderr, remote_settings
from fogactors.errors import BusError, ConfigError, StoreError
from fogactors.messages import Command, ControlReply
from fogactors.observe.terminal import PlainTable, create_console
from fogactors.runtime.connect import connect
from fogactors.tasks.client.tracker import Cancellation, TaskStatus, Tracker
from fogactors.tasks.commands import COMMAND_WAIT_S, CommandClient

EXIT_NO_PROCESSES: Final = 1
EXIT_NOT_CANCELLED: Final = 1
CONCURRENCY: Final = 100
"""Tasks that are cancelled at the same time; each may wait a second for its executor."""

NodeOption = Annotated[str | None, typer.Option("--node", metavar="NODE", help="Only the roles of this node.")]
RoleOption = Annotated[
    str | None,
    typer.Option("--role", metavar="ROLE", help="Only this role, e.g. tier-executor or tier-executor-light."),
]
QueueOption = Annotated[
    list[str] | None,
    typer.Option("--queue", metavar="NAME", help="A task queue, or a pattern such as 'work.shop*'; repeatable."),
]
WaitOption = Annotated[float, typer.Option("--wait", metavar="SECONDS", help="How long to collect answers.")]


def ping(
    node: NodeOption = None, role: RoleOption = None, wait: WaitOption = COMMAND_WAIT_S, json: Json = False
) -> None:
    """List the roles that answer.

    Exits 1 when none does."""
    _command("ping", node, role, wait, json)


def pause(
    node: NodeOption = None,
    role: RoleOption = None,
    queue: QueueOption = None,
    wait: WaitOption = COMMAND_WAIT_S,
    json: Json = False,
) -> None:
    """Pause executors, or queues: running tasks finish, and no others start.

    The pause of an executor ends with `resume`, or with its process; that of a queue only with `resume --queue`."""
    if queue:
        _set_paused(queue, node or role, json, paused=True)
    _command("pause", node, role, wait, json)


def resume(
    node: NodeOption = None,
    role: RoleOption = None,
    queue: QueueOption = None,
    wait: WaitOption = COMMAND_WAIT_S,
    json: Json = False,
) -> None:
    """Resume paused executors, or queues."""
    if queue:
        _set_paused(queue, node or role, json, paused=False)
    _command("resume", node, role, wait, json)


@in_loop
async def _set_paused(patterns: list[str], executors: str | None, json: bool, *, paused: bool) -> int:
    from fogactors.ops.queues import read_queues, set_paused  # here, for what the client of the management API costs

    if executors:
        raise ConfigError("a queue is paused for all executors; give --queue without --node and --role")
    done = "paused" if paused else "resumed"
    async with connect(remote_settings(), "pause") as clients:
        names = [each.name for each in (await read_queues(clients, patterns)).queues if each.has_tasks]
        if not names:
            raise ConfigError(
                f"there is no task queue {' or '.join(patterns)}; `fogactors queues --all` lists the queues"
            )
        store, bus = await clients.open_store(), await clients.open_bus()
        await set_paused(store, CommandClient(bus), names, paused=paused)
    print_result(json, {done: names}, f"{done} {', '.join(names)}")
    return 0


def drain(
    node: Annotated[str, typer.Argument(metavar="NODE", help="The node whose processes are to end.")],
    role: RoleOption = None,
    wait: WaitOption = COMMAND_WAIT_S,
    json: Json = False,
) -> None:
    """Drain the processes of a node and end them with exit code 0, as SIGTERM does."""
    _command("drain", node, role, wait, json)


@in_loop
async def _command(command: Command, node: str | None, role: str | None, wait: float, json: bool) -> int:
    replies = await ask_roles(command, node, role, wait)
    print_replies(replies, json=json)
    return 0 if replies else EXIT_NO_PROCESSES


async def ask_roles(command: Command, node: str | None, role: str | None, wait_s: float) -> list[ControlReply]:
    """Send a command to the running roles and return their replies. See `CommandClient.ask`."""
    async with connect(remote_settings(), "command") as clients:
        return await CommandClient(await clients.open_bus()).ask(command, node=node, role=role, wait_s=wait_s)


def print_replies(replies: list[ControlReply], *, json: bool) -> None:
    """Print a row for each role that has answered."""
    if json:
        print_json(replies)
        return
    if not replies:
        print_stderr("nobody answered; do the roles run on this broker?")
        return
    table = PlainTable("node", "role", "answer")
    for reply in replies:
        table.add_row(reply.node, reply.role, reply.error or "ok")
    create_console().print(table)


# -- tasks


@asynccontextmanager
async def _tracker() -> AsyncGenerator[Tracker]:
    """Provide a tracker that connects to the broker only when the store cannot handle a request alone."""
    async with connect(remote_settings(), "command") as clients:
        # All requests share one connection attempt, so an unreachable broker costs only one timeout.
        open_bus = cache(lambda: asyncio.create_task(clients.open_bus()))
        yield Tracker(clients.bus, clients.store, result_ttl_s=clients.settings.store.result_ttl_s, open_bus=open_bus)


@in_loop
async def cancel(
    ids: Annotated[list[str], typer.Argument(metavar="ID...", help="Ids of tasks.")],
    json: Json = False,
) -> int:
    """Cancel tasks, queued or running.

    Exits 1 when one had ended already, or cannot be cancelled."""
    found: dict[str, Cancellation] = {}
    errors: list[Exception] = []
    limit = anyio.CapacityLimiter(CONCURRENCY)

    async def cancel_one(tracker: Tracker, id_: str) -> None:
        async with limit:
            try:
                found[id_] = await tracker.cancel(id_)
            except (BusError, StoreError) as error:  # the other tasks are cancelled all the same
                errors.append(error)

    async with _tracker() as tracker, anyio.create_task_group() as tasks:
        for id_ in dict.fromkeys(ids):
            tasks.start_soon(cancel_one, tracker, id_)
    results = [found[id_] for id_ in dict.fromkeys(ids) if id_ in found]
    print_result(json, results, *map(_cancelled, results))
    if errors:
        raise ExceptionGroup("cannot cancel all tasks", errors)
    return 0 if all(each.state == "cancelled" for each in results) else EXIT_NOT_CANCELLED


def _cancelled(each: Cancellation) -> str:
    held = f", it was {each.found} on {each.worker}" if each.found != "not held" else ""
    return f"{each.task_id}: {each.state}{held}{f'; {each.note}' if each.note else ''}"


@in_loop
async def where(
    id: Annotated[str, typer.Argument(metavar="ID", help="A task's id.")],  # noqa: A002
    json: Json = False,
) -> int:
    """Show a task's state: finished, running (where, since when), queued or unknown."""
    async with _tracker() as tracker:
        found = await tracker.where(id)
    print_result(json, found, _found(found))
    return 0


def _found(each: TaskStatus) -> str:
    name = f", {each.name}" if each.name else ""
    worker = f" on {each.worker}" if each.worker else ""
    since = f" since {each.since.isoformat(timespec='seconds')}" if each.since else ""
    attempt = f", attempt {each.attempts}" if each.attempts else ""
    progress = "" if each.progress is None else f", {each.progress:.0%} done"
    note = f" ({' '.join(each.note.split())})" if each.note else ""
    return f"{each.task_id}: {each.state}{worker}{since}{attempt}{name}{progress}{note}"
