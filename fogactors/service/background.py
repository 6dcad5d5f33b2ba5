"""The definition of a background job. `fogactors.roles.background` supervises the jobs."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from inspect import Signature
from typing import Final

from fogactors.core.spec import ChildSpec, SupervisorSpec, validate
from fogactors.tasks.placement import check_label
from fogactors.tasks.resources import Use
from fogactors.wire.calls import Function

CLEANUP_S: Final = 5.0
"""The time limit in seconds for a function to exit after it is cancelled."""


@dataclass(frozen=True, slots=True)
class BackgroundJob:
    """A coroutine function or supervision tree registered with `Service.background`.

    Attributes:
        on: The label or node name that a worker must have, or `None` if every worker runs the job.
        shutdown_s: The time limit for stopping the job, in seconds.
        is_exclusive: Whether the job may share state with tasks, so that a worker defaults to one process.
    """

    name: str
    target: Callable[..., Awaitable[object]] | ChildSpec | SupervisorSpec
    uses: dict[str, Use]
    on: str | None
    shutdown_s: float
    is_exclusive: bool = True


def define_job(target: Callable[..., Awaitable[object]] | ChildSpec | SupervisorSpec, on: str | None) -> BackgroundJob:
    """Validate a job and return its definition. See `Service.background` for the exceptions."""
    if on is not None:
        check_label(on)
    if isinstance(target, (ChildSpec, SupervisorSpec)):
        validate(target)
        return BackgroundJob(target.id, target, {}, on, target.shutdown_s)
    function = Function(target)
    name = function.name.rpartition(".")[2]
    function.subject = f"background job {name}"
    if not function.is_async:
        raise function.definition_error(
            "a synchronous function cannot be cancelled; use `async def`, and asyncio.to_thread for blocking calls"
        )
    uses = function.pop_injected(Use)
    function.check_injection()
    try:
        Signature(list(function.parameters.values())).bind()
    except TypeError as error:
        raise function.definition_error(f"{error}; give it a default, such as use(resource)") from error
    return BackgroundJob(name, target, uses, on, CLEANUP_S)
