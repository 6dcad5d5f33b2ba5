"""Celery's remote control commands. The client executes them and replies on behalf of the workers."""

from __future__ import annotations

import asyncio
import json
import logging
import re
from functools import partial
from typing import TYPE_CHECKING, Any, Final

import anyio
import msgspec
from celery import states
from celery.backends.base import DisabledBackend

from fogactors.bus.commands import CommandClient
from fogactors.contrib.celery.message import call, connection_of, revocation_of, stamp_revocations, task_id_of
from fogactors.errors import ConfigError
from fogactors.service.service import Service
from fogactors.tasks.executor.inspection import Inspection, Signature
from fogactors.tasks.requests import Activity
from fogactors.wire.messages import Command

if TYPE_CHECKING:
    from fogactors.service.client.direct import DirectClient

STATUS_S: Final = 0.3
"""The time in seconds after which a task that has no status is assumed not to be running."""

_REPRESENTATION: Final = re.compile(rb'"(args|kwargs)":("(?:[^"\\]|\\.)*")')


def run(service: Service, app: Any, method: str, arguments: Any, destination: list[str] | None) -> list[Any]:
    """Execute a command, and return a reply of the form `{hostname: value}` for each worker."""
    if method == "revoke":
        return _revoke_by_id(service, app, arguments)
    if method == "revoke_by_stamped_headers":
        return _revoke_by_stamps(service, arguments)
    if method not in ("ping", "active", "registered"):
        logging.getLogger("fogactors.celery").warning(
            "fogactors does not support Celery's remote control command %s; it has no effect", method
        )
        return []

    service = connection_of(service, can_relay=False)
    inspect = partial(_inspect, service=service.name, method=method)
    by_node = call(service, lambda _: service.internals.connection.run(inspect))
    names = {f"celery@{node}": value for node, value in by_node.items()}
    return [{name: value} for name, value in names.items() if not destination or name in destination]


def _revoke_by_id(service: Service, app: Any, arguments: Any) -> list[Any]:
    ids = arguments["task_id"]
    if not isinstance(ids, list):
        ids = [ids]
    running = call(service, lambda _: _revoke(service, ids, bool(arguments.get("terminate"))))

    # A worker also marks the task on delivery, but that may be much later.
    if not isinstance(app.backend, DisabledBackend):
        for celery_id in set(ids) - running:
            if app.backend.get_state(celery_id) in (states.PENDING, states.RECEIVED, states.RETRY):
                app.backend.mark_as_revoked(celery_id, "revoked")
    return [{"fogactors": {"ok": f"tasks {', '.join(map(str, ids))} flagged as revoked"}}]


def _revoke_by_stamps(service: Service, arguments: Any) -> list[Any]:
    if arguments.get("terminate"):
        raise ConfigError("fogactors cannot terminate tasks by their stamps; revoke them by ID instead")
    call(service, lambda _: asyncio.gather(*map(service.internals.cancel, stamp_revocations(arguments["headers"]))))
    return [{"fogactors": {"ok": f"headers {arguments['headers']} flagged as revoked, but not terminated"}}]


async def _revoke(service: Service, ids: list[str], terminate: bool) -> set[str]:
    """Revoke tasks, and stop them if `terminate` is true. Return the IDs of the tasks that were running."""
    running: set[str] = set()

    async def revoke(celery_id: str) -> None:
        await service.internals.cancel(revocation_of(celery_id))
        with anyio.move_on_after(STATUS_S):
            status = await service.internals.where(task_id_of(celery_id))
            if status.state == "running":
                running.add(celery_id)
        if terminate:
            await service.internals.cancel(task_id_of(celery_id))

    await asyncio.gather(*map(revoke, ids))
    return running


async def _inspect(client: DirectClient, service: str, method: str) -> dict[str, Any]:
    """Return the reply of each node that runs the service."""
    nodes = [node.name for node in await client.nodes(None)]
    commands = CommandClient(client.session.bus)
    if method == "ping":
        return {node: {"ok": "pong"} for node in nodes}

    async def ask(command: Command, kind: Any, **options: Any) -> list[tuple[str, Any]]:
        replies = await commands.ask(command, **options)
        own = (reply for reply in replies if reply.data and reply.node in nodes and reply.role.endswith(service))
        return [(reply.node, msgspec.json.decode(reply.data or b"", type=kind)) for reply in own]

    async def describe(node: str, task_id: str) -> None:
        for _, activity in await ask("logs", Activity | None, task_id=task_id, node=node):
            if activity is not None and not activity.status.name.startswith("fogactors."):
                arguments = {name.decode(): json.loads(text) for name, text in _REPRESENTATION.findall(activity.args)}
                info = {"id": task_id, "name": activity.status.name, "type": activity.status.name, **arguments}
                replies[node].append(
                    info | {"hostname": f"celery@{node}", "time_start": activity.status.since.timestamp()}
                )

    replies: dict[str, list[Any]] = {node: [] for node in nodes}
    try:
        if method == "active":
            inspections = await ask("inspect", Inspection)
            running = [(node, task_id) for node, inspection in inspections for task_id in inspection.running]
            await asyncio.gather(*(describe(node, task_id) for node, task_id in running))
        elif method == "registered":
            for node, signatures in await ask("describe", list[Signature]):
                names = [task.name for task in signatures if not task.name.startswith(("celery.", "fogactors."))]
                replies[node] = sorted({*replies[node], *names})
    finally:
        await commands.close()
    return replies
