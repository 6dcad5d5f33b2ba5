"""The synchronous interface to a service: `shop.blocking.submit(charge, "order-7", 1250).result(timeout=10)`."""

from collections.abc import Awaitable, Callable, Generator, Iterable
from contextlib import AbstractAsyncContextManager, suppress
from typing import Any, overload
lazy from functools import partial

from fogactors.errors import FogError, UsageError
from fogactors.features.flows.handle import FlowHandle
from fogactors.service.blocking.facade import Facade
from fogactors.service.blocking.handle import BlockingFlowHandle, BlockingHandle
from fogactors.service.blocking.limits import BlockingLimits
from fogactors.service.blocking.loop import check_thread
from fogactors.tasks.client import collect
from fogactors.tasks.client.prefetch import SubmissionOrder
from fogactors.tasks.define.context import step_decoder
from fogactors.tasks.define.handle import Handle
from fogactors.tasks.define.middleware import installed
from fogactors.tasks.define.task import TaskCall, TaskDef, Work
from fogactors.util.bridge import LoopCall
from fogactors.util.durations import Duration
from fogactors.util.hints import import_advice
from fogactors.wire.calls import from_json
from fogactors.wire.ids import FLOW
lazy from fogactors.features.actors.define import Durable
lazy from fogactors.features.actors.store import KeyPage
lazy from fogactors.features.flows.define import Flow, read_generators
lazy from fogactors.features.history.search import Moment, TaskSummary
lazy from fogactors.features.messaging.event import Event
lazy from fogactors.service.internals import ServiceInternals
lazy from fogactors.service.nodes import Node
lazy from fogactors.service.rpc import RemoteFunction
lazy from fogactors.service.service import Service
lazy from fogactors.wire.sites import UplinkStatus


class BlockingService(Facade["Service"]):
    """The synchronous interface to a `Service`, available as `Service.blocking`.

    The methods are thread-safe and connect on first use. They raise the same errors as the corresponding methods of
    `Service`. The connection is closed when the program exits or when you call `disconnect()`.

    Args:
        service: The service to wrap.
    """

    def __init__(self, service: Service) -> None:
        super().__init__()
        self._service = service
        self._order = SubmissionOrder()

    def __repr__(self) -> str:
        return self._service.internals.title

    def _create(self) -> AbstractAsyncContextManager[Service]:
        return self._service

    def connect(self) -> None:
        """Connect the service.

        If the service is already running in another event loop in this process, calls are forwarded to that loop
        instead.

        Raises:
            BusUnavailable: No broker was reachable within `[bus] boot_wait_s`.
            AccessRefused: The broker rejected the username or password.
            TopologyMismatch: The queues are missing, and the broker user lacks permission to declare them.
            ConfigError: The settings are invalid.
            UsageError: The call would block a running event loop.
        """
        if self._service.internals.connection.pinned_loop is None or self.is_connected:
            super().connect()

    def run_in_loop[R](self, function: Callable[[Service], Awaitable[R]]) -> R:
        """Run an asynchronous function in the event loop that holds the service's connection.

        Args:
            function: The function to run. It receives the service.

        Returns:
            The function's return value.
        """
        loop = self._service.internals.connection.pinned_loop
        if loop is None or self.is_connected:
            return super().run_in_loop(function)
        check_thread(loop)
        call = LoopCall(loop, function, self._service, lends_thread=bool(installed))
        return call.result(start_timeout=self._service.internals.connection.start_timeout_s)

    def _run_on_client[R](self, function: Callable[[ServiceInternals], Awaitable[R]]) -> R:
        return self.run_in_loop(lambda service: function(service.internals))

    def _restore_handle(self, stored: bytes, call: partial[Any]) -> BlockingHandle[Any]:
        return self._wrap(call.args[0].restore_handle(from_json(stored, str), self._service.internals))

    def _wrap[R](self, handle: Handle[R]) -> BlockingHandle[R]:
        if isinstance(handle, FlowHandle):
            return BlockingFlowHandle(self._run_on_client, handle)
        wrapped = BlockingHandle(self._run_on_client, handle)
        self._order.append(wrapped.prefetcher)
        return wrapped

    @overload
    def submit[R](self, task: Flow[R], /) -> BlockingFlowHandle[R]: ...
    @overload
    def submit[R](self, task: TaskCall[R], /) -> BlockingHandle[R]: ...
    @overload
    def submit[**P, R](self, task: TaskDef[P, R], /, *args: P.args, **kwargs: P.kwargs) -> BlockingHandle[R]: ...
    @step_decoder(_restore_handle)
    def submit[**P, R](
        self, task: TaskDef[P, R] | TaskCall[R] | Flow[R], /, *args: P.args, **kwargs: P.kwargs
    ) -> BlockingHandle[R]:
        """Submit a task or a flow, and block until the broker confirms it. See `Service.submit`.

        Args:
            task: The task or flow to submit, or a call that `task.call(...)` has prepared.
            *args: Positional arguments for the task. A flow or a call does not accept arguments.
            **kwargs: Keyword arguments for the task.

        Returns:
            A blocking handle for the task or flow.
        """
        if not isinstance(task, Work) or isinstance(task, TaskCall) or task.first is None:
            return self._wrap(self.run_in_loop(lambda service: service.internals.submit(task, *args, **kwargs)))
        submission = self.run_in_loop(lambda service: service.internals.submission(task, *args, **kwargs))
        with submission.hooks:
            try:
                for batch in submission.batches():  # Iterate here, as a generator may depend on the calling thread.
                    self.run_in_loop(lambda _, batch=batch: submission.add(batch))
            except BaseException as error:
                with suppress(FogError):
                    self.run_in_loop(lambda _, error=error: submission.abort(error))
                raise
        return BlockingFlowHandle(self._run_on_client, submission.handle(self._service.internals))

    @step_decoder(lambda self, stored, _: [_handle_of(self, work_id) for work_id in from_json(stored, list[str])])
    def submit_many[R](self, calls: Iterable[TaskCall[R] | Flow[R]]) -> list[BlockingHandle[R]]:
        """Submit several tasks or flows, and block until all of them are confirmed. See `Service.submit_many`.

        Args:
            calls: The flows, and the tasks with their arguments, such as `charge.call(order) for order in orders`.

        Returns:
            One blocking handle for each task or flow, in the same order.
        """
        ready = list(calls)  # Iterate here, because a generator may depend on the calling thread.
        for work in ready:
            if not isinstance(work, TaskCall):
                read_generators(work)
        handles = self.run_in_loop(lambda service: service.submit_many(ready))
        return [self._wrap(handle) for handle in handles]

    def _restore_handles(self, stored: bytes, call: partial[Any]) -> dict[str, BlockingHandle[Any]]:
        handles = call.args[0].restore_handles(stored, self._service.internals)
        return {node: BlockingHandle(self._run_on_client, handle) for node, handle in handles.items()}

    @step_decoder(_restore_handles)
    def submit_each[**P, R](
        self, task: TaskDef[P, R], /, *args: P.args, **kwargs: P.kwargs
    ) -> dict[str, BlockingHandle[R]]:
        """Submit a task once for each node, and wait for the broker's confirms. See `TaskDef.submit_each`.

        Args:
            task: The task to submit.
            *args: Positional arguments for the task.
            **kwargs: Keyword arguments for the task.

        Returns:
            One blocking handle for each node, by node name.
        """
        handles = self.run_in_loop(lambda service: service.submit_each(task, *args, **kwargs))
        return {node: BlockingHandle(self._run_on_client, handle) for node, handle in handles.items()}

    def results[R](self, handles: Iterable[BlockingHandle[R]], timeout: Duration) -> list[R]:
        """Wait for many tasks, and return their values in order. See `Service.results`.

        Args:
            handles: The handles of this service's tasks or flows.
            timeout: The maximum time to wait for all of them, in seconds.

        Returns:
            The value of each task.
        """
        pending = collect.to_handles(handles, self._service.handle)
        return self.run_in_loop(lambda service: service.results(pending, timeout))

    def as_completed[R](self, handles: Iterable[BlockingHandle[R]], timeout: Duration) -> Generator[BlockingHandle[R]]:
        """Yield each handle as soon as its task has finished. See `Service.as_completed`.

        Args:
            handles: The handles of this service's tasks or flows.
            timeout: The maximum time to wait for all of them, in seconds.

        Yields:
            The handle of each task, whether the task succeeded or not.
        """
        # A string is a mistake, which `to_handles` reports.
        originals = handles if isinstance(handles, str) else list(handles)
        pending = collect.to_handles(originals, self._service.handle)
        batches = collect.completed(self._service.internals.read_many, pending, timeout)
        try:
            while (batch := self.run_in_loop(lambda _: anext(batches, None))) is not None:
                for index in batch:
                    original = originals[index]
                    if isinstance(original, BlockingHandle):
                        yield original
                    else:
                        yield self._wrap(pending[index])
        except GeneratorExit:
            if self.is_connected:  # The garbage collector may close this generator, even after a disconnect.
                with suppress(FogError):
                    self.run_in_loop(lambda _: batches.aclose())
            raise

    @property
    def limits(self) -> BlockingLimits:
        """The service's limits. See `Service.limits`."""
        return BlockingLimits(self)

    def find_tasks(
        self,
        *,
        name: TaskDef[..., Any] | str | None = None,
        state: str | None = None,
        since: Moment | None = None,
        until: Moment | None = None,
        text: str | None = None,
        limit: int = 50,
    ) -> list[TaskSummary]:
        """Search the history for the service's tasks. See `Service.find_tasks`.

        Args:
            name: A task, its full name, or a pattern such as `shop.*`.
            state: One of the states of `TaskSummary`, such as `failed`.
            since: The earliest time of a task's latest record: an aware `datetime`, or an age such as
                `timedelta(hours=2)`, `7200` or `"2h"`.
            until: The latest time of that record, in the same forms.
            text: Words that must all appear in the ID, name, arguments or error. `key=value` matches an argument.
            limit: The maximum number of tasks, up to 10,000. Defaults to 50.

        Returns:
            The matching tasks and flows, most recently updated first.
        """
        return self.run_in_loop(
            lambda service: service.find_tasks(name=name, state=state, since=since, until=until, text=text, limit=limit)
        )

    def nodes(self, label: str | None = None) -> list[Node]:
        """List the nodes that are running a worker for the service's tasks. See `Service.nodes`.

        Args:
            label: If given, only the nodes with this label or name are listed.

        Returns:
            The nodes, sorted by name.
        """
        return self.run_in_loop(lambda service: service.nodes(label))

    def uplink(self) -> UplinkStatus | None:
        """Read the state of the uplink, if the service is connected to an edge site. See `Service.uplink`.

        Returns:
            The state of the uplink, or `None` anywhere else, including at the center.
        """
        return self.run_in_loop(lambda service: service.uplink())

    def actor_keys(self, cls: type[Durable], cursor: str = "") -> KeyPage:
        """List one page of actor keys for a class. See `Service.actor_keys`.

        Args:
            cls: The actor class.
            cursor: The `cursor` of the previous page, or an empty string for the first page.

        Returns:
            The keys, and the cursor for the next page.
        """
        return self.run_in_loop(lambda service: service.actor_keys(cls, cursor))

    def handle(self, task_id: str) -> BlockingHandle[Any]:
        """Return a handle for an existing task, even one that was submitted by another process.

        Args:
            task_id: The task ID.

        Returns:
            A blocking handle for the task.
        """
        return BlockingHandle(self._run_on_client, self._service.handle(task_id))

    def flow(self, flow_id: str) -> BlockingFlowHandle[Any]:
        """Return a handle for an existing flow, even one that was submitted by another process.

        Args:
            flow_id: The flow ID.

        Returns:
            A blocking handle for the flow.
        """
        return BlockingFlowHandle(self._run_on_client, self._service.flow(flow_id))

    def publish(self, event_type: str, data: Any = None, *, event_id: str | None = None) -> Event[Any]:
        """Publish an event, and block until the broker confirms it. See `Service.publish`.

        Args:
            event_type: The event type, as dot-separated words. The convention is `service.entity.action`.
            data: The JSON-serializable payload. Defaults to `{}`.
            event_id: The event's ID, which is random by default.

        Returns:
            The published event.
        """
        return self.run_in_loop(lambda service: service.publish(event_type, data, event_id=event_id))

    @step_decoder(lambda self, stored, call: call.args[0].decode_result(stored))
    def call[**P, R](self, function: RemoteFunction[P, R, Any], /, *args: P.args, **kwargs: P.kwargs) -> R:
        """Call a remote function, and block until it replies. See `RemoteFunction.call` for the errors.

        Args:
            function: A function decorated with `Service.rpc`. It may belong to any service.
            *args: Positional arguments for the function.
            **kwargs: Keyword arguments for the function.

        Returns:
            The function's return value.
        """
        if isinstance(function, str):
            advice = import_advice(function, "blocking.call({}, ...)")
            raise UsageError(f"call takes a remote function, not {function!r:.80}; {advice}")
        return self.run_in_loop(lambda _: function.call(*args, **kwargs))


def _handle_of(service: BlockingService, work_id: str) -> BlockingHandle[Any]:
    return service.flow(work_id) if work_id.endswith(FLOW) else service.handle(work_id)
