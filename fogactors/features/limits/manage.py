"""Override limits and cancel their keys, for `Service.limits`, the command line and the console.

The store accepts any name, so this module checks each name against the limits that the code or the workers define.
"""

from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextlib import suppress
from itertools import batched
from typing import Final

import anyio
from msgspec import Struct, json, structs

from fogactors.errors import FogError, LimitError, StoreRejected, TaskResultError, leaves
from fogactors.features.limits.backlogs import LimitState
from fogactors.features.limits.overrides import Override, OverrideStore
from fogactors.store import Store
from fogactors.store.scripts import LuaScript
from fogactors.wire.calls import BAD_VALUE
from fogactors.wire.ids import node_of
from fogactors.wire.monitoring import LimitBacklog

CANCEL_BATCH: Final = 100
"""The number of tasks to cancel concurrently."""

_STATES: Final = LuaScript("limits/states")

type Cancel = Callable[[str], Awaitable[bool]]
"""A function that cancels a task or a flow, and returns false if it had already finished."""


class KnownLimit(Struct, frozen=True):
    """A limit that the code defines.

    Attributes:
        paths: The `per` or `fair` option of each task that uses the limit, by task name. It is empty without a key.
        rule: The rule that the workers have announced, without overrides, or `None` if it was not read from the store.
    """

    service: str
    name: str
    paths: dict[str, str]
    rule: LimitBacklog | None = None

    @property
    def id(self) -> str:
        return limit_id(self.service, self.name)

    @property
    def fields(self) -> list[str]:
        """The sorted names of the fields whose values are the limit's keys."""
        return sorted({path.rpartition(".")[2] for path in self.paths.values() if path})


def limit_id(service: str, name: str) -> str:
    """Return `SERVICE/NAME`, by which operators refer to a limit or a field. The default service has no prefix."""
    return f"{service}/{name}" if service or "/" in name else name


def split_id(id_: str) -> tuple[str, str]:
    """Return the service and the name in the result of `limit_id`."""
    service, separator, name = id_.partition("/")
    return (service, name) if separator else ("", id_)


class _Declared(Struct, frozen=True):
    at_once: int = 0
    interval: float = 0.0


class _State(LimitState, frozen=True):
    """The state of a limit. If it is overridden, `declared` has the values in the code."""

    declared: _Declared | None = None


async def announced_limits(store: Store) -> list[KnownLimit]:
    """Return the limits that workers have announced, sorted by service and name."""
    fields: list[bytes] = await _STATES.run(store.transport, "list the limits", durable=False)
    limits: list[KnownLimit] = []
    for id_, text in sorted(zip(fields[::2], fields[1::2], strict=True)):
        with suppress(*BAD_VALUE):  # A corrupt limit must not hide the others.
            service, _, name = id_.decode().partition(" ")
            state = json.decode(text, type=_State)
            declared = state.declared or state
            rule = LimitBacklog(
                service=service,
                task=name,
                at_once=declared.at_once or None,
                interval_s=declared.interval or None,
                keep_latest=state.keep_latest or None,
                is_fair=state.is_fair,
                debounce_s=state.debounce or None,
                waiting=sum(state.queues.values()),
            )
            if paths := json.decode(state.tasks, type=dict[str, str]):
                limits.append(KnownLimit(service, name, paths, rule))
    return limits


class LimitClient:
    """A client that changes the limits of one service. Its methods raise `LimitError` and `StoreError`.

    Args:
        store: The store client.
        service: The name of the service.
        cancel: The function that cancels tasks and flows.
        declared: The service's limits in this process, which can be changed before a worker has announced them.
    """

    def __init__(self, store: Store, service: str, cancel: Cancel, declared: Sequence[KnownLimit] = ()) -> None:
        self._store = store
        self._overrides = OverrideStore(store)
        self._service = service
        self._cancel = cancel
        self._declared = declared

    async def set(
        self, name: str, key: object | None, *, rate: str | None, at_once: int | None, weight: int | None
    ) -> Override:
        """Override a limit or one of its keys, and return the override, including the values that were set before."""
        limit = await self._find(name, key)
        if weight is not None and not limit.fields:
            raise LimitError(f"limit {limit.id} cannot have a weight, because its tasks have no per or fair option")
        try:
            return await self._overrides.set(self._service, limit.name, key, rate=rate, at_once=at_once, weight=weight)
        except ValueError as error:
            raise LimitError(f"limit {limit.id}: {error}") from None

    async def remove(self, name: str, key: object | None) -> bool:
        """Remove an override, and return whether it existed."""
        try:
            name = (await self._find(name, key)).name
        except LimitError:
            if not any(override.limit == name for override in await self.list()):  # It can outlive its limit.
                raise
        try:
            return await self._overrides.remove(self._service, name, key)
        except ValueError as error:
            raise LimitError(f"limit {limit_id(self._service, name)}: {error}") from None

    async def list(self) -> Sequence[Override]:
        """Return the service's overrides."""
        return await self._overrides.list(self._service)

    async def check_field(self, field: str) -> None:
        """Raise `LimitError` unless a limit of the service has keys that are the values of this field."""
        limits = await self._known()
        if not any(field in limit.fields for limit in limits if limit.service == self._service):
            fields = {limit_id(limit.service, name) for limit in limits for name in limit.fields}
            raise LimitError(
                f"no task of {self._title} has a per or fair option that ends in {field!r:.120}; {_hint(fields)}",
            )

    async def cancel(self, field: str, value: object) -> int:
        """Cancel the tasks of a key, and their flows. Return the number of flows and of tasks outside those flows."""
        await self.check_field(field)
        try:
            task_ids = await self._overrides.cancel_key(self._service, field, value)
        except ValueError as error:
            raise LimitError(f"cannot cancel the tasks of this {field}: {error}") from None

        flow_ids = {task_id: node[0] for task_id in task_ids if (node := node_of(task_id))}
        # Cancel the flows first, because a cancelled member would fail its flow and start its error handler.
        flows = await self._cancel_all(flow_ids.values())
        tasks = await self._cancel_all(task_ids)
        return len(flows) + sum(flow_ids.get(task_id) not in flows for task_id in tasks)

    async def _cancel_all(self, ids: Iterable[str]) -> frozenset[str]:
        """Cancel tasks or flows, and return the IDs of those that had not finished."""
        cancelled: list[str] = []

        async def cancel(id_: str) -> None:
            with suppress(TaskResultError):  # The flow has expired.
                if await self._cancel(id_):
                    cancelled.append(id_)

        try:
            for batch in batched(dict.fromkeys(ids), CANCEL_BATCH, strict=False):
                async with anyio.create_task_group() as group:
                    for id_ in batch:
                        group.start_soon(cancel, id_)
        except* FogError as errors:  # An outage fails the whole batch for the same reason.
            raise leaves(errors)[0] from None
        return frozenset(cancelled)

    @property
    def _title(self) -> str:
        return f"service {self._service}" if self._service else "the default service"

    async def _known(self) -> Sequence[KnownLimit]:
        """Return the service's limits or, if it has none, those of all services, because its name may be wrong."""
        try:
            announced = await announced_limits(self._store)
        except StoreRejected:  # The user may lack permission to list the limits.
            if not self._declared:
                raise
            announced = []
        own = {limit.name: limit for limit in announced if limit.service == self._service}
        for limit in self._declared:
            paths = own[limit.name].paths if limit.name in own else {}
            own[limit.name] = structs.replace(limit, paths=paths | limit.paths)
        return [*own.values()] or announced

    async def _find(self, name: str, key: object | None) -> KnownLimit:
        """Look up a limit by its name or by the name of one of its tasks, and check that it can have the key."""
        known = await self._known()
        own = [limit for limit in known if limit.service == self._service]
        matches = [limit for limit in own if limit.name == name] or [limit for limit in own if name in limit.paths]
        if not matches:
            hint = _hint(limit.id for limit in known)
            raise LimitError(f"{self._title} has no limit {name!r:.120}; {hint}")
        limit = matches[0]
        if key is not None and not limit.fields:
            raise LimitError(
                f"limit {limit.id} has no keys, because its tasks have no per or fair option; omit the key",
            )
        return limit


def _hint(names: Iterable[str]) -> str:
    if known := sorted(names):
        return f"choose from: {', '.join(known)}"
    return "none is known; a limit becomes known when a worker of its service starts"
