"""Let a task in a worker's child process use a service through the worker's connection.

`ProcessLink` runs in the child and turns each call into an operation. `perform` runs that operation in the worker.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from itertools import islice
from typing import TYPE_CHECKING, Any, Final, NoReturn

from msgspec import Raw

from fogactors.calls import BAD_VALUE, from_json, reason, to_json
from fogactors.errors import ConfigError, PartiallySubmitted, TaskDefinitionError, WireError
from fogactors.tasks.client.handle import Handle
from fogactors.tasks.process.channel import channel
from fogactors.tasks.process.frames import (
    CancelTask,
    GetTaskStatus,
    PublishEvent,
    RelayedCall,
    RelayedError,
    ServiceOperation,
    SubmitTasks,
)
from fogactors.tasks.slot import cannot_wait
from fogactors.tasks.task import TaskCall, TaskDef

if TYPE_CHECKING:
    from fogactors.messages import TaskResult
    from fogactors.messaging.event import Event
    from fogactors.service.link import Link
    from fogactors.tasks.client.tracker import Cancellation, TaskStatus

BATCH: Final = 100
"""The maximum number of calls in one request. The worker submits them concurrently."""


class ProcessLink:
    """The replacement for a service's `Link` and its `Submitter` in a worker process."""

    drain = None

    def __init__(self, service: str) -> None:
        self._service = service
        self.submitter = self

    def __getattr__(self, name: str) -> NoReturn:
        raise ConfigError(
            f"service {self._service}: a task with process=True can only submit, cancel and look up tasks, and publish "
            "events; move other operations, such as starting a flow, to a task without process=True"
        )

    def check(self) -> None:
        """Do nothing, because the parent worker calls `check` on its own `Link`."""

    async def submit(self, task: TaskDef[..., Any], /, *args: Any, **kwargs: Any) -> Handle[Any]:
        if not isinstance(task, TaskDef):  # pyright: ignore[reportUnnecessaryIsInstance]
            raise TaskDefinitionError(f"submit takes a task, not {task!r}; decorate the function with @task")
        (result,) = await self._submit([task.call(*args, **kwargs)])
        if isinstance(result, RelayedError):
            raise result.exception()
        return result

    async def submit_many(self, calls: Iterable[TaskCall[Any]]) -> list[Handle[Any]]:
        handles: list[Handle[Any]] = []
        remaining = iter(calls)
        try:
            while batch := list(islice(remaining, BATCH)):
                results = await self._submit(batch)
                handles += (each for each in results if isinstance(each, Handle))
                for each in results:
                    if isinstance(each, RelayedError):
                        raise each.exception()
        except Exception as error:
            text = f"{len(handles)} tasks were submitted before an error occurred: {error}"
            raise PartiallySubmitted(text, handles) from error
        return handles

    async def wait(self, task_id: str, timeout: float) -> TaskResult:
        raise cannot_wait()

    async def cancel(self, task_id: str, *, name: str = "") -> Cancellation:
        from fogactors.tasks.client.tracker import Cancellation

        return await _request(CancelTask(self._service, str.__str__(task_id), name), Cancellation)

    async def where(self, task_id: str) -> TaskStatus:
        from fogactors.tasks.client.tracker import TaskStatus

        return await _request(GetTaskStatus(self._service, str.__str__(task_id)), TaskStatus)

    async def publish(self, source: str, event_type: str, data: Any) -> Event[Any]:
        from fogactors.messaging.event import Event

        try:
            encoded = to_json(data)
        except BAD_VALUE as error:
            raise WireError(f"event {event_type}: {reason(error)}") from error
        return await _request(PublishEvent(source, event_type, encoded), Event)

    async def _submit(self, calls: list[TaskCall[Any]]) -> list[Handle[Any] | RelayedError]:
        results = await _request(SubmitTasks(self._service, list(map(_relayed, calls))), list[str | RelayedError])
        return [
            Handle(result, call.task, self, name=call.task.name) if isinstance(result, str) else result
            for call, result in zip(calls, results, strict=True)
        ]


async def _request(operation: ServiceOperation, returns: Any) -> Any:
    return from_json(await asyncio.to_thread(channel.request, operation), returns)


def _relayed(call: TaskCall[Any]) -> RelayedCall:
    settings = call.task.settings
    options = {
        "idempotency_key": call.task.key_for(call.args),
        "unique_s": settings.unique_s,
        "unique_until": settings.held_until,
        "not_before": settings.not_before,
        "delay_s": settings.delay_s,
        "deadline_s": settings.deadline_s,
        **settings.message_fields(),
    }
    return RelayedCall(call.task.name, bytes(call.args), options)


async def perform(operation: ServiceOperation, link: Link) -> object:
    """Perform an operation for a worker process, and return a result that can be encoded as JSON."""

    async def submit(call: RelayedCall) -> str | RelayedError:
        try:
            return (await link.submitter.submit_raw(call.name, Raw(call.args), **call.options)).id
        except Exception as error:
            return RelayedError.of(error)

    match operation:
        case SubmitTasks():
            return await asyncio.gather(*map(submit, operation.calls))
        case PublishEvent():
            return await link.publish(operation.service, operation.event_type, from_json(operation.data))
        case CancelTask():
            return await link.submitter.cancel(operation.task_id, name=operation.name)
        case GetTaskStatus():
            return await link.submitter.where(operation.task_id)
