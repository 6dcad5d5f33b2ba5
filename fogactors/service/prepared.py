"""Two-phase blocking submissions, which are validated inside a transaction and sent after the commit."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractAsyncContextManager, nullcontext
from typing import TYPE_CHECKING, Generic, TypeVar

from fogactors.errors import PartiallySubmitted, TaskDefinitionError, UsageError
from fogactors.service.blocking.facade import Facade
from fogactors.service.blocking.handle import BlockingFlowHandle, BlockingHandle
from fogactors.service.client.child import options_of
from fogactors.service.internals import internals_of
from fogactors.tasks.task import TaskCall, Work

if TYPE_CHECKING:
    from fogactors.features.flows.define import Flow

R = TypeVar("R")


class Prepared(Generic[R]):
    """A validated task or flow that is submitted when a transaction commits."""

    def __init__(self, id_: str | None, send: Callable[[], BlockingHandle[R]]) -> None:
        self._id = id_
        self._send = send
        self._handle: BlockingHandle[R] | None = None

    def submit(self) -> None:
        """Submit the task or flow, unless it has already been submitted.

        Raises:
            FogError: The submission failed. See `Service.submit` for the individual errors.
        """
        if self._handle is None:
            self._handle = self._send()
            self._id = self._handle.id

    @property
    def id(self) -> str:
        """The ID of the task or flow, which is available before the commit.

        A task with `unique` or an idempotency key may receive the ID of an earlier task. For such a task, reading this
        attribute before the commit raises `UsageError`.
        """
        if self._id is None:
            raise UsageError("a task with `unique` or an idempotency key has no ID yet; read it after the commit")
        return self._id

    @property
    def handle(self) -> BlockingHandle[R]:
        """The handle of the task or flow. Reading this attribute before the commit raises `UsageError`."""
        if self._handle is None:
            raise UsageError("the task or flow has not been submitted yet; read its handle after the commit")
        return self._handle


def prepare(work: TaskCall[R] | Flow[R]) -> Prepared[R]:
    """Validate a task or a flow and reserve its ID, without submitting it. This also connects its service."""
    if not isinstance(work, Work):  # pyright: ignore[reportUnnecessaryIsInstance]
        raise TaskDefinitionError(f"expected a flow or a call, such as task.call(...), not {work!r:.80}")
    if isinstance(work, TaskCall) and not work.task.returns_flow:
        return _prepare_task(work)
    return _prepare_flow(work)


def _prepare_task(call: TaskCall[R]) -> Prepared[R]:
    internals = internals_of(call.task.service)
    blocking = internals.service.blocking
    has_key = call.task.key_for(call.args) is not None
    options = options_of(call)
    task_id = blocking.run_in_loop(
        lambda _: internals.use(lambda client: client.validate(call.task.name, **options))
    ).id

    def send() -> BlockingHandle[R]:
        try:
            return blocking.submit_many([TaskCall(call.task, call.args, task_id)])[0]
        except PartiallySubmitted as error:
            cause = error.__cause__ or error
        raise cause

    return Prepared(None if has_key else task_id, send)


def _prepare_flow(work: TaskCall[R] | Flow[R]) -> Prepared[R]:
    from fogactors.features.flows.define import chain, empty_handle

    flow = chain(work) if isinstance(work, TaskCall) else work
    if flow.first is None:
        handle = BlockingFlowHandle(_NoService().run_in_loop, empty_handle(flow))
        return Prepared(handle.id, lambda: handle)
    internals = internals_of(flow.first.service)
    blocking = internals.service.blocking
    submission = blocking.run_in_loop(lambda _: internals.submission(flow))
    submission.load()  # Read the generators here, because they may depend on the calling thread and its transaction.

    def send() -> BlockingHandle[R]:
        blocking.run_in_loop(lambda _: internals.use(lambda _: submission.run()))
        return BlockingFlowHandle(blocking.run_in_loop, submission.handle(internals))

    return Prepared(submission.handle(internals).id, send)


class _NoService(Facade[None]):
    """The facade for the handle of an empty flow, which has no tasks and therefore belongs to no service."""

    def _create(self) -> AbstractAsyncContextManager[None]:
        return nullcontext()
