"""The `fogactors submit` command, which submits one task and prints its result.

If the broker is embedded, the command also runs the task.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import nullcontext
from typing import Annotated, Any

import anyio
import msgspec
import typer
from msgspec import Raw

from fogactors.cli.application import find_service
from fogactors.cli.common import (
    Arguments,
    ArgumentsJson,
    Imports,
    Json,
    ServiceTarget,
    checked,
    load_settings,
    print_json,
    print_result,
    print_stderr,
    run_main,
    state,
    task_arguments,
    with_discovered,
)
from fogactors.config.settings import Settings
from fogactors.core import Events
from fogactors.core.scopes import background, move_on_when
from fogactors.errors import ConfigError
from fogactors.observe.log import Log, log_to_stderr
from fogactors.roles import WORK
from fogactors.runtime.boot import Stopping
from fogactors.runtime.program import Program
from fogactors.service.connection import hosting
from fogactors.service.link import discover
from fogactors.service.service import Service
from fogactors.tasks.client.submitter import Handle, Submitter
from fogactors.tasks.task import TaskDef, default_registry
from fogactors.wire.messages import Priority

EXIT_FAILED = 1


def submit(
    name: Annotated[str, typer.Argument(metavar="TASK", help="The task's name, e.g. package.module.function.")],
    arguments: Arguments = None,
    args: ArgumentsJson = None,
    imports: Imports = None,
    service: ServiceTarget = None,
    priority: Annotated[Priority | None, typer.Option(help="Override the task's priority.")] = None,
    tier: Annotated[str | None, typer.Option(help="Run the task in this tier from actors.toml.")] = None,
    on: Annotated[str | None, typer.Option(metavar="LABEL", help="Run a service's task on this label or node.")] = None,
    key: Annotated[
        str | None, typer.Option(metavar="KEY", help="An idempotency key. Reusing it does not create a second task.")
    ] = None,
    timeout: Annotated[float, typer.Option(metavar="SECONDS", help="How long to wait for the result.")] = 60.0,
    no_wait: Annotated[bool, typer.Option("--no-wait", help="Print the task ID without waiting.")] = False,
    json: Json = False,
) -> None:
    """Submit a task and print its result.

    Exits 1 if the task fails."""
    if on is not None and not service:
        raise ConfigError("--on requires --service, because only the tasks of a service can have a label")
    found = find_service(service) if service else None
    settings = checked(load_settings(imports, {"bus.url": found.url, "store.url": found.store} if found else None))
    settings = anyio.run(discover, found, settings) if found else with_discovered(settings)
    if no_wait and settings.bus.is_embedded:
        raise ConfigError(
            "[bus] url is memory://, so the task would be lost when this command exits; --no-wait requires "
            "`fogactors up` or RabbitMQ"
        )
    wait_s = None if no_wait else timeout
    raw = Raw(msgspec.json.encode(task_arguments(arguments, args)))
    default_registry.import_modules(settings.tasks.modules)
    given = {"priority": priority, "tier": tier, "on": on, "idempotency_key": key}
    options: dict[str, Any] = {name: value for name, value in given.items() if value is not None}
    if found is not None:
        definition = found.registry.get(_full_name(found, name)).options(**options)
        run_main(lambda: _submit_to(settings, found, definition, raw, wait_s, json))
    elif name in default_registry.names() or settings.bus.is_embedded:
        definition = default_registry.get(name).options(**options)
        args_, kwargs = definition.decode_args(raw)  # Reject invalid arguments before submitting the task.
        run_main(lambda: _submit(settings, lambda to: to.submit(definition, *args_, **kwargs), wait_s, json))
    elif tier is None:
        # The task's tier cannot be determined without importing its module.
        raise ConfigError(f"task {name} is not imported; specify its module with --import, or its tier with --tier")
    else:
        run_main(lambda: _submit(settings, lambda to: to.submit_raw(name, raw, **options), wait_s, json))


def _full_name(service: Service, name: str) -> str:
    """Return a task's fully qualified name. The user may have omitted the module."""
    return next((each for each in service.registry.names() if each.endswith(f".{name}")), name)


async def _submit_to(
    settings: Settings, service: Service, task: TaskDef[..., Any], raw: Raw, wait_s: float | None, json: bool
) -> int:
    args, kwargs = task.decode_args(raw)
    host = nullcontext() if settings.bus.is_embedded else hosting(settings, [service], state.config)
    async with host, service:
        return await _report(await service.submit(task, *args, **kwargs), wait_s, json)


async def _submit(
    settings: Settings, submit: Callable[[Submitter], Awaitable[Handle[Any]]], wait_s: float | None, json: bool
) -> int:
    events = Events()
    log_to_stderr("warning", settings.log.format, node=settings.node.name, role="submit")
    Log().attach(events)
    stopping = Stopping(settings.shutdown.timeout_s, events)
    # With an embedded broker, this process must run the task, because no other process can receive it.
    roles = WORK if settings.bus.is_embedded else ()
    async with (
        background(stopping.watch_signals),
        Program.start(settings, roles, events=events, stop=stopping.event) as program,
        program.submitter() as submitter,
        move_on_when(stopping.event.wait),
    ):
        return await _report(await submit(submitter), wait_s, json)
    print_stderr("stopped before the task finished")
    return stopping.code or EXIT_FAILED


async def _report(handle: Handle[Any], wait_s: float | None, json: bool) -> int:
    """Print the task's result, or only its ID if `wait_s` is `None`, and return the exit code."""
    if wait_s is None:
        print_result(json, {"task_id": handle.id}, handle.id)
        return 0
    result = await handle.outcome(wait_s)
    if json:
        print_json(result)
    elif result.note is not None:
        print_stderr(f"{result.name} succeeded, but its return value could not be stored: {result.note}")
    elif result.state == "succeeded":
        print_json(Raw(bytes(result.value or b"null")))
    else:
        error = f"{result.error.type}: {result.error.message}" if result.error else "no reason given"
        attempts = "1 attempt" if result.attempts == 1 else f"{result.attempts} attempts"
        # If a task was cancelled by ID, its result does not include the task name.
        name = result.name or result.task_id
        print_stderr(f"{name} {result.state} after {attempts}: {error}")
    return 0 if result.state == "succeeded" else EXIT_FAILED
