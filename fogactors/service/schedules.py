"""`shop.schedules`: the schedules of one service, from its code, from `actors.toml`, and added at run time."""

from __future__ import annotations

import re
from collections.abc import Awaitable, Callable, Generator, Iterable, Mapping
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any, Final, Unpack

from fogactors.calls import to_json
from fogactors.errors import ScheduleError, TaskError, WireError
from fogactors.store.schedules import Definition, Template, Timing, service_of
from fogactors.tasks.schedules.timing import TimingOptions, create_timing
from fogactors.tasks.task import TaskCall, TaskDef
from fogactors.wire.codec import decode, encode

if TYPE_CHECKING:
    from fogactors.config.tables import ScheduleSettings
    from fogactors.service.link import Link
    from fogactors.service.service import Service
    from fogactors.tasks.client.handle import Handle
    from fogactors.tasks.schedules.manage import ScheduleStatus

ARGS_LIMIT: Final = 16_384
"""Bytes of the arguments of a run. They are written to the store again with each change of their schedule."""

_NAME: Final = re.compile(r"[\w.:@-]{1,100}", re.ASCII)


class Schedules:
    """The schedules of one service.

    The `async` methods raise `ScheduleError` for a name that does not exist, `StoreUnavailable`, and `ConfigError` if
    the service is not connected.
    """

    def __init__(self, service: Service, run: Callable[[Callable[[Link], Awaitable[Any]]], Awaitable[Any]]) -> None:
        self._service = service
        self._run = run
        self._declared: dict[str, tuple[TaskDef[..., Any], Mapping[str, Any], Timing]] = {}

    async def add(self, name: str, call: TaskCall[Any], cron: str = "", **options: Unpack[TimingOptions]) -> None:
        """Add a schedule, or change the one with this name. It stays in the store until it is removed.

            await shop.schedules.add("digest-ada", digest.call("ada"), "0 8 * * MON", tz="Europe/London")

        Args:
            name: at most 100 letters, digits and `_ . : @ -`.
            call: the task of each run, with its options and arguments.
            cron: as for `Service.every`.
            options: as for `Service.every`.

        Raises:
            ScheduleError: it is invalid, or the code or settings of a worker have this name.
        """
        schedule_id = self._id(name)
        with _named(schedule_id):
            definition = self._define(call, create_timing(cron, options))
        await self._run(lambda link: link.schedules.add(schedule_id, definition))

    async def remove(self, name: str) -> bool:
        """Remove a schedule that was added at run time, and return whether it existed. An unfinished run goes on."""
        return await self._run(lambda link: link.schedules.remove(self._id(name)))

    async def list(self) -> list[ScheduleStatus]:
        """Return the schedules of the service with their next and last runs, sorted by name."""
        return await self._run(lambda link: link.schedules.list(self._service.name))

    async def run(self, name: str) -> Handle[Any]:
        """Ask for an extra run, as `ScheduleClient.run` does, and return its handle."""
        return self._service.handle(await self._run(lambda link: link.schedules.run(self._id(name))))

    async def pause(self, name: str) -> ScheduleStatus:
        """Submit no more runs until `resume`. An unfinished run goes on."""
        return await self._run(lambda link: link.schedules.pause(self._id(name)))

    async def resume(self, name: str) -> ScheduleStatus:
        """End a pause. Its due times get no runs."""
        return await self._run(lambda link: link.schedules.resume(self._id(name)))

    # -- for `Service.every` and for workers

    def declare(
        self, name: str, task: TaskDef[..., Any], args: Mapping[str, Any], cron: str, options: TimingOptions
    ) -> None:
        """Note a schedule of the code. Raises `ScheduleError`."""
        schedule_id = self._id(name)
        with _named(schedule_id):
            if known := self._declared.get(schedule_id):
                is_reloaded = known[0].name == task.name and known[0].fn is not task.fn
                if not is_reloaded:
                    raise ScheduleError("it exists already; give this one a name with name='...'", code="duplicate")
            # The arguments are encoded later, because their types may be defined below the task.
            self._declared[schedule_id] = task, args, create_timing(cron, options)

    def declared(self, tables: Iterable[ScheduleSettings] = ()) -> dict[str, Definition]:
        """Return the schedules of the code and of the settings, by id. The settings win. Raises `ScheduleError`."""
        found: dict[str, Definition] = {}
        for schedule_id, (task, args, timing) in self._declared.items():
            with _named(schedule_id):
                found[schedule_id] = self._define(task.call(**args), timing)
        for table in tables:
            if service_of(table.name) == self._service.name:
                with _named(table.name):
                    task = self._find(table.task)
                    given, named = task.decode_args(to_json(table.args or {}))
                    found[table.name] = self._define(task.call(*given, **named), table.timing())
        return found

    def _id(self, name: str) -> str:
        if not _NAME.fullmatch(name):
            raise ScheduleError(
                f"{name!r:.120} cannot be a schedule: use at most 100 letters, digits and _ . : @ -",
                code="invalid_name",
            )
        return f"{self._service.name}/{name}"

    def _find(self, name: str) -> TaskDef[..., Any]:
        """Return a task by its name, which may be given without its module."""
        names = self._service.registry.names()
        found = [name] if name in names else [each for each in names if each.endswith(f".{name}")]
        if len(found) != 1:
            raise ScheduleError(f"task must be one of {', '.join(found or names)}, not {name!r}")
        return self._service.registry.get(found[0])

    def _define(self, call: TaskCall[Any], timing: Timing) -> Definition:
        if not isinstance(call, TaskCall):  # pyright: ignore[reportUnnecessaryIsInstance]
            raise ScheduleError(f"expected a call of a task, such as report.call(), not {call!r:.80}")
        task, settings = call.task, call.task.settings
        if task.service is not self._service:
            raise ScheduleError(f"{task.name} is no task of service {self._service.name}; schedule it where it belongs")
        if settings.delay_s or settings.not_before or settings.idempotency_key:
            raise ScheduleError("a run has its own time and id; leave out delay_s, not_before and idempotency_key")
        if len(call.args) > ARGS_LIMIT:
            raise ScheduleError(f"its arguments have more than {ARGS_LIMIT} bytes; pass a reference to the data")
        template = Template(name=task.name, args=call.args, deadline_s=settings.deadline_s, **settings.message_fields())
        # An option of the wrong type must fail here, and not in each worker that reads it from the store.
        return decode(encode(Definition(timing=timing, task=template, retry_s=settings.retry.max_s)), Definition)


@contextmanager
def _named(schedule_id: str) -> Generator[None]:
    """Name the schedule in the errors of its definition."""
    try:
        yield
    except (ScheduleError, TaskError, WireError) as error:
        raise ScheduleError(f"schedule {schedule_id}: {error}", code=error.code) from None
