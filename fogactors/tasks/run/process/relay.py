"""Handle the requests that a task running in a child process sends to its worker."""

from collections.abc import Callable, Coroutine
from contextvars import ContextVar
from typing import Any, Final, Protocol

from fogactors.errors import ConfigError, TaskDefinitionError
from fogactors.payloads.references import has_references
from fogactors.tasks.define.context import AttemptInfo, ProgressReporter, keep
from fogactors.tasks.define.registry import services
from fogactors.tasks.define.task import RelayTarget
from fogactors.tasks.run.generators import current_sink
from fogactors.tasks.run.process.frames import (
    AddItem,
    FetchPayloads,
    GetStep,
    Operation,
    Progress,
    RelayedError,
    Request,
    Response,
    StartWait,
    StepOperation,
    SubmitTasks,
)
from fogactors.util.tracing import correlated, traced
from fogactors.wire.calls import to_json


class StepClient(Protocol):
    """The interface through which a running task reads and stores step results."""

    async def get(self, task_id: str, name: str) -> str | None: ...

    async def put(self, task_id: str, name: str, value: str) -> str: ...

    async def start_wait(self, task_id: str, name: str, value: str) -> tuple[str, float]:
        """Store the JSON of a wait unless it has started. Return the stored JSON, and the seconds since its start."""
        ...

    def from_thread[T](self, method: Callable[..., Coroutine[Any, Any, T]], *args: Any) -> T: ...


current_steps: Final[ContextVar[StepClient | None]] = ContextVar("fogactors steps", default=None)
"""The step client of the current task, if the task can have steps."""


class RequestRelay:
    """A handler for the requests that a task sends during one attempt.

    Args:
        about: The details of the attempt.
        service: The task's service, which takes precedence over another service with the same name.
        steps: The executor's step client.
    """

    def __init__(self, about: AttemptInfo, service: RelayTarget | None, steps: StepClient | None) -> None:
        self._about = about
        self._service = service
        self._steps = steps
        self._sink = current_sink.get(None)
        self._reporter = ProgressReporter()
        self._kept: list[object] = []
        """Task handles and payload pins. Results and cached payloads are kept for as long as these objects exist."""

    def report(self, progress: Progress) -> None:
        """Make the task's progress available to status queries."""
        self._reporter.progress(progress.value, progress.note)
        keep(self._about.id, self._reporter)

    async def respond(self, request: Request) -> Response:
        """Perform a request in the task's trace. Errors are sent in the response and raised in the task."""
        try:
            with correlated(self._about.correlation_id, self._about.id), traced(request.traceparent):
                value = await self._perform(request.operation, request.service)
                return Response(request.number, value)
        except Exception as error:
            return Response(request.number, error=RelayedError.of(error))

    async def _perform(self, operation: Operation, service: str) -> bytes:
        if isinstance(operation, StepOperation):
            return to_json(await self._perform_step(operation))
        if isinstance(operation, AddItem):
            if self._sink is None:
                raise TaskDefinitionError(
                    "the task has become a generator since its worker started; restart the worker"
                )
            return to_json(self._sink.add(operation.item))
        result = await self._find_service(service).perform(operation)
        if isinstance(operation, FetchPayloads):  # The pins stay in this process.
            self._kept.append(result)
            return to_json(None)
        value = to_json(result)
        if isinstance(operation, SubmitTasks) or has_references(value):
            self._kept.append(result)
        return value

    async def _perform_step(self, operation: StepOperation) -> object:
        if self._steps is None or operation.task_id != self._about.id:
            raise TaskDefinitionError(
                f"step {operation.name!r}: the task that this step belongs to is no longer running on a worker"
            )
        if isinstance(operation, GetStep):
            return await self._steps.get(operation.task_id, operation.name)
        if isinstance(operation, StartWait):
            return await self._steps.start_wait(operation.task_id, operation.name, operation.value)
        return await self._steps.put(operation.task_id, operation.name, operation.value)

    def _find_service(self, name: str) -> RelayTarget:
        if self._service is not None and self._service.name == name:
            return self._service
        service = services.get(name)
        if service is None:
            raise ConfigError(f"the worker has not imported service {name}; import it at the top of the task's module")
        return service
