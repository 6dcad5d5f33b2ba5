"""Celery's remote control commands. The client revokes tasks itself, and queries the workers for other commands."""

import asyncio
import logging
from collections.abc import Iterable
from typing import Any, Final

import anyio
from celery import states
from celery.backends.base import DisabledBackend

from fogactors import Service
from fogactors.contrib.celery.inspection import WorkerQuery
from fogactors.contrib.celery.message import call, revocation_of, stamp_revocations, task_id_of
from fogactors.contrib.celery.termination import signal_number
from fogactors.errors import ConfigError
from fogactors.wire.ids import signal_request

STATUS_S: Final = 0.3
"""The time in seconds after which a task that has no status is assumed not to be running."""


def run(service: Service, app: Any, command: dict[str, Any], timeout_s: float) -> Iterable[Any]:
    """Execute a command, and return a reply of the form `{hostname: value}` for each worker that responds in time.

    Raises:
        ConfigError: The command is not supported, and the caller does not wait for replies.
    """
    method = command["method"]
    if method == "revoke":
        return _revoke_by_id(service, app, command["arguments"])
    if method == "revoke_by_stamped_headers":
        return _revoke_by_stamps(service, command["arguments"])

    query = WorkerQuery(service, timeout_s, command["destination"], command.get("pattern"), command.get("matcher"))
    inspections = {
        "stats": query.stats,
        "active_queues": query.active_queues,
        "registered": query.registered,
        "active": query.active,
    }
    if method == "ping":
        return query.reply_from_each({"ok": "pong"})
    if method in inspections:
        return [{hostname: value} for hostname, value in inspections[method]().items()]

    text = f"fogactors does not support Celery's remote control command {method}"
    if not command.get("ticket"):
        raise ConfigError(text)
    logging.getLogger("fogactors.celery").warning(text)  # The caller may mistake the error for a result.
    return query.reply_from_each({"error": text})


def _revoke_by_id(service: Service, app: Any, arguments: Any) -> list[Any]:
    ids = arguments["task_id"]
    if not isinstance(ids, list):
        ids = [ids]
    # A `UUID` and its string form have different revocation IDs, and the task may have been published with either.
    forms = list({*ids, *map(str, ids)})
    number = signal_number(arguments.get("signal")) if arguments.get("terminate") else None
    running = call(service, lambda _: _revoke(service, forms, number))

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


async def _revoke(service: Service, ids: list[str], number: int | None) -> set[str]:
    """Revoke tasks, and stop them with the signal `number`, if any. Return the IDs of the tasks that were running."""
    running: set[str] = set()

    async def revoke(celery_id: str) -> None:
        await service.internals.cancel(revocation_of(celery_id))
        with anyio.move_on_after(STATUS_S):
            status = await service.internals.where(task_id_of(celery_id))
            while status.state == "queued or unknown":
                await anyio.sleep(STATUS_S / 6)
                status = await service.internals.where(task_id_of(celery_id))
            if status.state == "running":
                running.add(celery_id)
        if number is not None:
            await service.internals.cancel(signal_request(revocation_of(celery_id), number))
            await service.internals.cancel(task_id_of(celery_id))

    await asyncio.gather(*map(revoke, ids))
    return running
