"""Commands that control roles (`ping`, `pause`, `resume` and `drain`) and tasks (`cancel` and `where`)."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager
from functools import cache
from typing import Annotated, Final

import anyio
import typer

from fogactors.bus.commands import COMMAND_WAIT_S, CommandClient
from fogactors.cli.common import Json, in_loop, print_json, print_result, print_stderr, remote_settings
from fogactors.edge.client import SiteTracker
from fogactors.errors import BusError, ConfigError, StoreError, TaskResultError
from fogactors.features.client import CLIENT_HOOKS
from fogactors.runtime.connect import connect
from fogactors.runtime.observe.terminal import PlainTable, create_console
from fogactors.tasks.client.tracker import Cancellation, TaskStatus, Tracker
from fogactors.wire.ids import FLOW
from fogactors.wire.messages import Command, ControlReply

EXIT_NO_PROCESSES: Final = 1
EXIT_NOT_CANCELLED: Final = 1
CONCURRENCY: Final = 100
"""The number of tasks to cancel concurrently. Each cancellation may wait up to one second for an executor's reply."""

NodeOption = Annotated[str | None, typer.Option("--node", metavar="NODE", help="Select only the roles on this node.")]
RoleOption = Annotated[
    str | None,
    typer.Option("--role", metavar="ROLE", help="Select only this role, such as tier-executor or tier-executor-light."),
]
QueueOption = Annotated[
    list[str] | None,
    typer.Option("--queue", metavar="NAME", help="A task queue, or a pattern such as 'work.shop*'; repeatable."),
]
WaitOption = Annotated[float, typer.Option("--wait", metavar="SECONDS", help="How long to wait for replies.")]


def ping(
    node: NodeOption = None, role: RoleOption = None, wait: WaitOption = COMMAND_WAIT_S, json: Json = False
) -> None:
    """Ping the running roles and list those that reply.

    Exits 1 if no role replies."""
    _command("ping", node, role, wait, json)


def pause(
    node: NodeOption = None,
    role: RoleOption = None,
    queue: QueueOption = None,
    wait: WaitOption = COMMAND_WAIT_S,
    json: Json = False,
) -> None:
    """Pause executors or queues. Running tasks finish, but no new tasks start.

    An executor stays paused until `resume` or a restart. A queue stays paused until `resume --queue`."""
    if queue:
        _set_paused(queue, node or role, json, paused=True)
    _command("pause", node, role, wait, json)


def resume(
    context: typer.Context,
    node: NodeOption = None,
    role: RoleOption = None,
    queue: QueueOption = None,
    wait: WaitOption = COMMAND_WAIT_S,
    json: Json = False,
) -> None:
    """Resume paused executors or queues.

    To resume a failed flow, use `fogactors flow resume`."""
    if context.args:
        given = context.args[0]
        raise ConfigError(
            f"unexpected argument {given!r}; select what to resume with --node, --role or --queue, or resume a "
            f"failed flow with `fogactors flow resume {given if given.endswith(FLOW) else 'ID'}`"
        )
    if queue:
        _set_paused(queue, node or role, json, paused=False)
    _command("resume", node, role, wait, json)


@in_loop
async def _set_paused(patterns: list[str], executors: str | None, json: bool, *, paused: bool) -> None:
    from fogactors.ops.queues import read_queues, set_paused  # The management API client is slow to import.

    if executors:
        raise ConfigError("--queue applies to all executors, so it cannot be combined with --node or --role")
    done = "paused" if paused else "resumed"
    async with connect(remote_settings(), "pause") as clients:
        names = [each.name for each in (await read_queues(clients, patterns)).queues if each.has_tasks]
        if not names:
            raise ConfigError(
                f"no task queue matches {' or '.join(patterns)}; run `fogactors queues --all` to list the queues"
            )
        store = await clients.open_store()
        bus = await clients.open_bus()
        await set_paused(store, CommandClient(bus), names, paused=paused)
    print_result(json, {done: names}, f"{done} {', '.join(names)}")


def drain(
    node: Annotated[str, typer.Argument(metavar="NODE", help="The node whose processes should stop.")],
    role: RoleOption = None,
    wait: WaitOption = COMMAND_WAIT_S,
    json: Json = False,
) -> None:
    """Tell a node's processes to drain and then exit with code 0. This is equivalent to sending SIGTERM."""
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
    """Print a row for each role that replied."""
    if json:
        print_json(replies)
        return
    if not replies:
        print_stderr("no replies received; check that the roles are running and connected to this broker")
        return
    table = PlainTable("node", "role", "reply")
    for (node, role, text), count in Counter((each.node, each.role, each.error or "ok") for each in replies).items():
        table.add_row(node, role, text if count == 1 else f"{text} ({count} processes)")
    create_console().print(table)


# -- Tasks


@asynccontextmanager
async def _tracker() -> AsyncGenerator[Tracker]:
    """Yield a task tracker. It connects to the broker only when it must send a command to the workers."""
    async with connect(remote_settings(), "command") as clients:
        # All requests share one connection attempt, so the command times out only once if the broker is unreachable.
        open_bus = cache(lambda: asyncio.create_task(clients.open_bus()))
        factory = SiteTracker if clients.settings.uses_up else Tracker
        yield factory(
            clients.bus,
            clients.store,
            CLIENT_HOOKS,
            result_ttl_s=clients.settings.store.result_ttl_s,
            open_bus=open_bus,
        )


@in_loop
async def cancel(
    ids: Annotated[list[str], typer.Argument(metavar="ID...", help="The IDs of the tasks to cancel.")],
    json: Json = False,
) -> int:
    """Cancel queued or running tasks.

    Exits 1 if a task has already finished or cannot be cancelled."""
    found: dict[str, Cancellation] = {}
    errors: list[Exception] = []
    limit = anyio.CapacityLimiter(CONCURRENCY)

    async def cancel_one(tracker: Tracker, id_: str) -> None:
        async with limit:
            try:
                found[id_] = await tracker.cancel(id_)
            except (BusError, StoreError, TaskResultError) as error:  # Continue with the remaining tasks.
                errors.append(error)

    async with _tracker() as tracker, anyio.create_task_group() as tasks:
        for id_ in dict.fromkeys(ids):
            tasks.start_soon(cancel_one, tracker, id_)
    results = [found[id_] for id_ in dict.fromkeys(ids) if id_ in found]
    print_result(json, results, *map(_cancelled, results))
    if errors:
        raise ExceptionGroup("some tasks could not be cancelled", errors)
    return 0 if all(each.state == "cancelled" for each in results) else EXIT_NOT_CANCELLED


def _cancelled(each: Cancellation) -> str:
    held = f", it was {each.found} on {each.worker}" if each.found != "not held" else ""
    return f"{each.task_id}: {each.state}{held}{f'; {each.note}' if each.note else ''}"


@in_loop
async def where(
    id: Annotated[str, typer.Argument(metavar="ID", help="The ID of a task or flow.")],  # noqa: A002
    json: Json = False,
) -> None:
    """Show a task's status: finished, running, queued or unknown.

    For a running task, the output includes the worker and the start time. For a failed task, it includes the error."""
    async with _tracker() as tracker:
        found = await tracker.where(id)
    print_result(json, found, _found(found))
    if id.endswith(FLOW) and found.state in ("running", "failed") and not json:
        print_stderr(f"for its steps and their errors, run `fogactors flow show {id}`")
    elif found.state in ("failed", "worker_lost") and not json:
        print_stderr(f"for its traceback and arguments, run `fogactors dlq show {found.task_id}`")


def _found(each: TaskStatus) -> str:
    name = f", {each.name}" if each.name else ""
    worker = f" on {each.worker}" if each.worker else ""
    word = "at" if each.is_finished else "since"
    since = f" {word} {each.since.isoformat(timespec='seconds')}" if each.since else ""
    attempt = f", attempt {each.attempts}" if each.attempts else ""
    progress = "" if each.progress is None else f", {each.progress:.0%} done"
    note = f" ({' '.join(each.note.split())})" if each.note else ""
    error = f": {' '.join(each.error.split())}" if each.error else ""
    return f"{each.task_id}: {each.state}{worker}{since}{attempt}{name}{progress}{note}{error}"
