"""`Service.schedules`, which manages schedules defined in code, in `actors.toml` or at run time."""

import re
from collections.abc import Awaitable, Callable, Generator, Iterable, Mapping
from contextlib import contextmanager, suppress
from typing import Any, Final, Unpack

from fogactors.errors import ScheduleError, StoreError, TaskError, WireError
from fogactors.features.schedules.store import Definition, ScheduledTask, Timing, service_of
from fogactors.features.schedules.timing import TimingOptions, create_timing
from fogactors.payloads.references import has_attachments
from fogactors.tasks.define.task import TaskCall, TaskDef
from fogactors.tasks.define.unawaited import must_await
from fogactors.util.durations import to_seconds
from fogactors.wire.calls import to_json
from fogactors.wire.codec import decode, encode
lazy from fogactors.features.schedules.manage import ScheduleStatus
lazy from fogactors.runtime.config.tables import ScheduleSettings
lazy from fogactors.service.client.base import Client
lazy from fogactors.service.service import Service
lazy from fogactors.tasks.define.handle import Handle

ARGS_LIMIT: Final = 16_384
"""The maximum size of a schedule's arguments, in bytes.

The limit is low because the arguments are written to the store again on every schedule update.
"""

_NAME: Final = re.compile(r"[\w.:@-]{1,100}", re.ASCII)


class Schedules:
    """The interface for managing a service's schedules, available as `Service.schedules`.

    All asynchronous methods raise `StoreUnavailable` if the store is unavailable, and `UsageError` if the service is
    not connected.
    """

    def __init__(self, service: Service, run: Callable[[Callable[[Client], Awaitable[Any]]], Awaitable[Any]]) -> None:
        self._service = service
        self._run = run
        self._declared: dict[str, tuple[TaskDef[..., Any], Mapping[str, Any], Timing]] = {}

    @must_await()
    async def add(self, name: str, call: TaskCall[Any], cron: str = "", **options: Unpack[TimingOptions]) -> None:
        """Add a schedule, or update the schedule with this name.

        The schedule stays in the store until you remove it::

            await shop.schedules.add("digest-ada", digest.call("ada"), "0 8 * * MON", tz="Europe/London")

        Args:
            name: The schedule name: up to 100 letters, digits and `_ . : @ -`.
            call: The task to run, with its options and arguments, as returned by `task.call(...)`. The encoded
                arguments must not exceed 16 KiB.
            cron: A cron expression with five fields. Omit it to use an interval.
            **options: The interval, time zone and other timing options. See `Service.every`.

        Raises:
            ScheduleError: The schedule is invalid, a worker's code or settings define a schedule with this name, or
                the task is for an edge site and the service has no worker at the center.
        """
        schedule_id = self._id(name)
        with _prefix_errors(schedule_id):
            definition = self._define(call, create_timing(cron, options), may_be_stub=True)

        async def add(client: Client) -> None:
            schedules = client.schedules()
            if (on := call.task.settings.on) and await _has_only_sites(client, on):
                raise ScheduleError(
                    f"schedule {schedule_id} would not run, because service {self._service.name} has no worker at the "
                    f"center to submit its runs; start one, or add the schedule at the site {on}"
                )
            await schedules.add(schedule_id, definition)

        await self._run(add)

    @must_await()
    async def remove(self, name: str) -> bool:
        """Remove a schedule that was added at run time. A run that is in progress continues.

        Args:
            name: The schedule name.

        Returns:
            Whether the schedule existed.

        Raises:
            ScheduleError: The name is invalid, or the schedule is defined in a worker's code or settings.
        """
        return await self._run(lambda client: client.schedules().remove(self._id(name)))

    async def list(self) -> list[ScheduleStatus]:
        """List the service's schedules.

        Returns:
            The status of each schedule, including its next and last runs, sorted by name.
        """
        return await self._run(lambda client: client.schedules().list(self._service.name))

    @must_await()
    async def run(self, name: str) -> Handle[Any]:
        """Request an extra run of a schedule, even if the schedule is paused.

        A worker submits the run within a second. If the previous run has not finished, the extra run waits for it
        unless the schedule allows overlapping runs. While it waits, further requests return the same task.

        Args:
            name: The schedule name.

        Returns:
            A handle for the task that performs the run.

        Raises:
            ScheduleError: The schedule does not exist.
        """
        task_id = await self._run(lambda client: client.schedules().run(self._id(name)))
        return self._service.handle(task_id)

    @must_await()
    async def pause(self, name: str) -> ScheduleStatus:
        """Pause a schedule until `resume` is called. A run that is in progress continues.

        Args:
            name: The schedule name.

        Returns:
            The updated status of the schedule.

        Raises:
            ScheduleError: The schedule does not exist.
        """
        return await self._run(lambda client: client.schedules().pause(self._id(name)))

    @must_await()
    async def resume(self, name: str) -> ScheduleStatus:
        """Resume a paused schedule. Runs that were due during the pause are skipped.

        Args:
            name: The schedule name.

        Returns:
            The updated status of the schedule.

        Raises:
            ScheduleError: The schedule does not exist.
        """
        return await self._run(lambda client: client.schedules().resume(self._id(name)))

    # -- for `Service.every` and for workers

    def declare(
        self, name: str, task: TaskDef[..., Any], args: Mapping[str, Any], cron: str, options: TimingOptions
    ) -> None:
        """Register a schedule that is defined in code. Raises `ScheduleError` if it is invalid or a duplicate."""
        schedule_id = self._id(name)
        with _prefix_errors(schedule_id):
            if schedule_id in self._declared:
                earlier, _, _ = self._declared[schedule_id]
                is_reloaded = earlier.name == task.name and earlier.fn is not task.fn
                if not is_reloaded:
                    raise ScheduleError("the name is already in use; choose another with name='...'", code="duplicate")
            # Defer encoding the arguments, because their types may be defined later in the module than the task.
            self._declared[schedule_id] = task, args, create_timing(cron, options)

    def declared(self, tables: Iterable[ScheduleSettings] = ()) -> dict[str, Definition]:
        """Return the schedules defined in code and in the settings, keyed by ID. The settings take precedence.

        Raises:
            ScheduleError: A schedule is invalid.
        """
        definitions: dict[str, Definition] = {}
        for schedule_id, (task, args, timing) in self._declared.items():
            with _prefix_errors(schedule_id):
                definitions[schedule_id] = self._define(task.call(**args), timing)
        for table in tables:
            if service_of(table.name) == self._service.name:
                with _prefix_errors(table.name):
                    task = self._find(table.task)
                    positional, named = task.decode_args(to_json(table.args or {}))
                    definitions[table.name] = self._define(task.call(*positional, **named), table.timing())
        return definitions

    def _id(self, name: str) -> str:
        if not self._service.name:
            raise ScheduleError("the default service cannot have schedules; create a `Service` for the task")
        if not _NAME.fullmatch(name):
            raise ScheduleError(
                f"invalid schedule name {name!r:.120}: use 1 to 100 letters, digits and _ . : @ -", code="invalid_name"
            )
        return f"{self._service.name}/{name}"

    def _find(self, name: str) -> TaskDef[..., Any]:
        """Look up a task by name. The module prefix is optional."""
        registry = self._service.internals.registry
        if name in registry:
            return registry.get(name)
        names = registry.names()
        matches = [full_name for full_name in names if full_name.endswith(f".{name}")]
        if len(matches) != 1:
            raise ScheduleError(f"task must be one of {', '.join(matches or names)}, not {name!r}")
        return registry.get(matches[0])

    def _define(self, call: TaskCall[Any], timing: Timing, *, may_be_stub: bool = False) -> Definition:
        if not isinstance(call, TaskCall):  # pyright: ignore[reportUnnecessaryIsInstance]
            raise ScheduleError(f"expected a task call, such as report.call(), not {call!r:.80}")
        task = call.task
        settings = call.task.settings
        if task.service is not self._service.internals:
            raise ScheduleError(
                f"task {task.name} does not belong to service {self._service.name}; "
                "add the schedule to the service that defines the task"
            )
        if any((settings.delay_s, settings.not_before, settings.id, settings.idempotency_key)):
            raise ScheduleError("a scheduled task cannot set delay_s, not_before, id or idempotency_key; remove it")
        if has_attachments(call.args):
            raise ScheduleError("a schedule cannot have a file or a large value as an argument; pass an ID instead")
        if len(call.args) > ARGS_LIMIT:
            raise ScheduleError(
                f"the task's arguments are {len(call.args)} bytes, over the limit of {ARGS_LIMIT}; "
                "pass a reference to the data, such as an ID, instead"
            )

        fields = settings.message_fields()
        if not may_be_stub:  # Old and new workers must declare equal definitions while they overlap.
            del fields["unset"]
        scheduled = ScheduledTask(name=task.name, args=call.args, deadline_s=settings.deadline_s, **fields)
        # Encode and decode the definition, so that an option of the wrong type fails here instead of in every worker.
        definition = Definition(timing=timing, task=scheduled, retry_s=to_seconds(settings.retry.max_s))
        return decode(encode(definition), Definition)


async def _has_only_sites(client: Client, name: str) -> bool:
    """Return whether the client is at the center, and all of the service's nodes are sites, including the named one."""
    with suppress(StoreError):  # The user may lack permission to list the nodes.
        nodes = await client.nodes(None)
        if any(node.name == name for node in nodes) and all(node.is_site for node in nodes):
            return await client.uplink() is None
    return False


@contextmanager
def _prefix_errors(schedule_id: str) -> Generator[None]:
    """Prefix the errors raised in the block with the schedule's ID."""
    try:
        yield
    except (ScheduleError, TaskError, WireError) as error:
        raise ScheduleError(f"schedule {schedule_id}: {error}", code=error.code) from None
