"""A service for programs without `await`: `shop.blocking.submit(charge, "order-7", 1250).result(timeout=10)`."""

from __future__ import annotations

from contextlib import AbstractAsyncContextManager, suppress
from typing import TYPE_CHECKING, Any, ParamSpec, TypeVar, overload

from fogactors.blocking.facade import Facade
from fogactors.blocking.handle import BlockingFlowHandle, BlockingHandle
from fogactors.blocking.loop import check_thread
from fogactors.bridge import LoopCall
from fogactors.calls import from_json
from fogactors.errors import FogError
from fogactors.messaging.event import Event
from fogactors.tasks.context import step_decoder
from fogactors.tasks.flows.define import Flow

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Iterable
    from functools import partial

    from fogactors.service.rpc import RemoteFunction
    from fogactors.service.service import Service
    from fogactors.tasks.task import TaskCall, TaskDef


P = ParamSpec("P")
R = TypeVar("R")


class BlockingService(Facade["Service"]):
    """A service whose methods block. They may be called from any thread, and connect at the first use.

    The connection is closed at the end of the program, or by `disconnect()`. The methods raise what those of `Service`
    raise.
    """

    def __init__(self, service: Service) -> None:
        super().__init__()
        self._service = service

    def __repr__(self) -> str:
        return f"service {self._service.name}"

    def _create(self) -> AbstractAsyncContextManager[Service]:
        return self._service

    def connect(self) -> None:
        """Connect, unless the service runs in another event loop of this process, which is used then."""
        if self._service.connection.pinned_loop is None or self.is_connected:
            super().connect()

    def ask(self, function: Callable[[Service], Awaitable[R]]) -> R:
        """Call `function` where the service is connected, and wait for what it returns."""
        loop = self._service.connection.pinned_loop
        if loop is None or self.is_connected:
            return super().ask(function)
        check_thread()
        return LoopCall(loop, function, self._service).result(
            start_timeout=self._service.connection.timings.loop_call_s
        )

    def _restore_handle(self, stored: bytes, call: partial[Any]) -> BlockingHandle[Any]:
        handle = call.args[0].restore_handle(from_json(stored, str), self._service)
        return BlockingFlowHandle(self, handle) if isinstance(call.args[0], Flow) else BlockingHandle(self, handle)

    @overload
    def submit(self, task: Flow[R], /) -> BlockingFlowHandle[R]: ...
    @overload
    def submit(self, task: TaskDef[P, R], /, *args: P.args, **kwargs: P.kwargs) -> BlockingHandle[R]: ...
    @step_decoder(_restore_handle)
    def submit(self, task: TaskDef[P, R] | Flow[R], /, *args: P.args, **kwargs: P.kwargs) -> BlockingHandle[R]:
        """Publish a call of a task; returns when the broker has it. Or submit a flow, as `Flow.submit` does."""
        if not isinstance(task, Flow):
            return BlockingHandle(self, self.ask(lambda service: service.submit(task, *args, **kwargs)))
        submission = self.ask(lambda service: service.submission(task, *args, **kwargs))
        try:
            for batch in submission.batches():  # here, because a generator may only work in this thread
                self.ask(lambda _, batch=batch: submission.add(batch))
        except BaseException as error:
            with suppress(FogError):
                self.ask(lambda _, error=error: submission.abort(error))
            raise
        return BlockingFlowHandle(self, submission.handle(self._service))

    @step_decoder(lambda self, stored, _: [self.handle(each) for each in from_json(stored, list[str])])
    def submit_many(self, calls: Iterable[TaskCall[R]]) -> list[BlockingHandle[R]]:
        """Publish many calls, such as `charge.call(order) for order in orders`; returns when the broker has all."""
        ready = list(calls)  # here, because a generator may only work in this thread
        return [BlockingHandle(self, handle) for handle in self.ask(lambda service: service.submit_many(ready))]

    def handle(self, task_id: str) -> BlockingHandle[Any]:
        """Return the handle of a task that was submitted elsewhere or earlier."""
        return BlockingHandle(self, self._service.handle(task_id))

    def flow(self, flow_id: str) -> BlockingFlowHandle[Any]:
        """Return the handle of a flow that was submitted elsewhere or earlier."""
        return BlockingFlowHandle(self, self._service.flow(flow_id))

    def publish(self, event_type: str, data: Any = None) -> Event[Any]:
        """Publish an event to all that subscribe to its type; returns when the broker has it."""
        return self.ask(lambda service: service.publish(event_type, data))

    @step_decoder(lambda self, stored, call: call.args[0].decode_result(stored))
    def call(self, function: RemoteFunction[P, R, Any], /, *args: P.args, **kwargs: P.kwargs) -> R:
        """Call a function of a service, wherever it runs, and return its answer."""
        return self.ask(lambda _: function.call(*args, **kwargs))
