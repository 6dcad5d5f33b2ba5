"""The synchronous interface to a service's limits: `shop.blocking.limits.cancel(tenant="acme")`."""

from typing import Any

lazy from fogactors.features.limits.overrides import Override
lazy from fogactors.service.blocking.service import BlockingService
lazy from fogactors.tasks.define.limit import SharedLimit
lazy from fogactors.tasks.define.task import TaskDef


class BlockingLimits:
    """The synchronous interface to `Service.limits`, available as `Service.blocking.limits`."""

    def __init__(self, service: BlockingService) -> None:
        self._service = service

    def set(
        self,
        limit: TaskDef[..., Any] | SharedLimit | str,
        *,
        key: object | None = None,
        rate: str | None = None,
        at_once: int | None = None,
        weight: int | None = None,
    ) -> Override:
        """Override the rule of a limit, or of one of its keys. See `Limits.set`."""
        return self._service.run_in_loop(
            lambda service: service.limits.set(limit, key=key, rate=rate, at_once=at_once, weight=weight)
        )

    def remove(self, limit: TaskDef[..., Any] | SharedLimit | str, *, key: object | None = None) -> bool:
        """Remove an override, and return whether it existed. See `Limits.remove`."""
        return self._service.run_in_loop(lambda service: service.limits.remove(limit, key=key))

    def list(self) -> list[Override]:
        """List the service's overrides. See `Limits.list`."""
        return self._service.run_in_loop(lambda service: service.limits.list())

    def cancel(self, /, **key: object) -> int:
        """Cancel the unfinished tasks of one key and their flows, and return their number. See `Limits.cancel`."""
        return self._service.run_in_loop(lambda service: service.limits.cancel(**key))
