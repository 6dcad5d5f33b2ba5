"""`Service.limits`, which overrides limits and cancels their keys at run time."""

from typing import Any

from fogactors.errors import LimitError
from fogactors.features.limits.manage import KnownLimit
from fogactors.tasks.define.limit import SharedLimit
from fogactors.tasks.define.task import TaskDef
from fogactors.tasks.define.unawaited import must_await
lazy from fogactors.features.limits.manage import LimitClient
lazy from fogactors.features.limits.overrides import Override
lazy from fogactors.service.client.base import Client
lazy from fogactors.service.internals import ServiceInternals


class Limits:
    """The interface for changing a service's limits at run time, available as `Service.limits`.

    A *key* is a value of the argument that a task's `per` or `fair` option refers to. The text `"42"` and the number
    `42` are the same key.

    All methods raise `StoreUnavailable` if the store is unavailable, `StoreRejected` if the store's user lacks the
    permission, and `UsageError` if the service is not connected.
    """

    def __init__(self, service: ServiceInternals) -> None:
        self._service = service

    @must_await("service.blocking.limits.set(...)")
    async def set(
        self,
        limit: TaskDef[..., Any] | SharedLimit | str,
        *,
        key: object | None = None,
        rate: str | None = None,
        at_once: int | None = None,
        weight: int | None = None,
    ) -> Override:
        """Override the rule of a limit, or of one of its keys.

        The override applies to all workers, and stays in the store until you remove it, even across deploys::

            await shop.limits.set(sync, key="acme", rate="20/s")

        Args:
            limit: A task that has a limit, a `SharedLimit`, or the name of either.
            key: The key to override. By default, the override applies to the whole limit.
            rate: The maximum rate at which attempts start, such as `10/s` or `300/15min`.
            at_once: The maximum number of concurrent attempts.
            weight: The key's relative share of the turns. Without `key`, this replaces the default weight of 1.

        Returns:
            The override. An omitted argument keeps the value that an earlier call has set.

        Raises:
            LimitError: The limit does not exist or has no keys, or a value is invalid.
        """
        name = self._name(limit)
        return await self._service.send(
            lambda client: self._client(client).set(name, key, rate=rate, at_once=at_once, weight=weight)
        )

    @must_await("service.blocking.limits.remove(...)")
    async def remove(self, limit: TaskDef[..., Any] | SharedLimit | str, *, key: object | None = None) -> bool:
        """Remove an override, so that the rule in the code applies again. This also ends a pause by `Throttled`.

        Args:
            limit: A task that has a limit, a `SharedLimit`, or the name of either.
            key: The key whose override to remove. By default, only the override of the whole limit is removed.

        Returns:
            Whether there was an override or a pause.

        Raises:
            LimitError: The limit does not exist or has no keys.
        """
        name = self._name(limit)
        return await self._service.send(lambda client: self._client(client).remove(name, key))

    async def list(self) -> list[Override]:
        """List the service's overrides.

        Returns:
            The overrides of all limits and keys.
        """
        return [*await self._service.send(lambda client: self._client(client).list())]

    @must_await("service.blocking.limits.cancel(...)")
    async def cancel(self, /, **key: object) -> int:
        """Cancel the unfinished tasks of one key under all of the service's limits, and their flows.

        Each task is cancelled as by `Handle.cancel`. Tasks that are submitted later run as usual::

            await shop.limits.cancel(tenant="acme")

        Args:
            **key: One field and its value. The field is the last name in a `per` or `fair` option, such as `tenant`
                for `per="order.tenant"`.

        Returns:
            The number of cancelled tasks and flows. It excludes the tasks that are still in the broker, such as
            delayed ones and retries, which are cancelled when they become due.

        Raises:
            LimitError: No `per` or `fair` option ends in the field, or the number of fields is not one.
            BusUnavailable: The workers could not be notified. Repeat the call.
        """
        if len(key) != 1:
            raise LimitError(f"specify exactly one field, such as cancel(tenant='acme'), not {len(key)}")
        [(field, value)] = key.items()
        return await self._service.send(lambda client: self._client(client).cancel(field, value))

    def _client(self, client: Client) -> LimitClient:
        declared: dict[str, KnownLimit] = {}
        for task in self._service.registry.definitions():
            if task.limit is not None:
                name = task.limit.name
                limit = declared.setdefault(name, KnownLimit(self._service.name, name, {}))
                limit.paths.update(dict.fromkeys((task.name, *task.aliases), task.limit.per))
        return client.limits([*declared.values()])

    def _name(self, limit: object) -> str:
        if isinstance(limit, str):
            return limit
        if isinstance(limit, SharedLimit):
            return limit.limit.name
        if not isinstance(limit, TaskDef):
            raise LimitError(f"expected a task, a SharedLimit or the name of either, not {limit!r:.80}")
        if limit.service is not self._service:
            raise LimitError(f"task {limit.name} does not belong to {self._service.title}; use its own service")
        if limit.limit is None:
            tasks = [task.name for task in self._service.registry.definitions() if task.limit is not None]
            raise LimitError(
                f"task {limit.name} has no limit to override; define it with rate, at_once, per, fair or limit "
                f"(tasks with a limit: {', '.join(tasks) or 'none'})",
            )
        return limit.limit.name
