"""The handle of a submitted flow."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Awaitable, Callable
from typing import Any, Protocol, TypeVar

from msgspec import Raw

from fogactors.errors import TaskResultError
from fogactors.messages import TaskResult
from fogactors.store.flows import START, FlowStore, ResultPage, StepStatus
from fogactors.tasks.client.handle import Handle, TaskClient
from fogactors.tasks.flows.advance import GATHERED
from fogactors.tasks.flows.results import read_value

R = TypeVar("R")
T = TypeVar("T")


class FlowClient(TaskClient, Protocol):
    """The interface that a flow handle requires from its service."""

    async def read_flows(self, question: Callable[[FlowStore], Awaitable[T]]) -> T: ...


class FlowHandle(Handle[R]):
    """A reference to a submitted flow.

    This is a `Handle` whose `result`, `status` and `cancel` methods apply to the whole flow. `Flow.submit` returns
    one, and any process can recreate it from the flow's ID with `service.flow(id)`.
    """

    _service: FlowClient

    def __new__(cls, id: str, service: FlowClient, *, name: str = "", returns: Any = Any) -> FlowHandle[R]:  # noqa: A002
        self = super().__new__(cls, id, None, service, name=name)
        self._service = service
        self._returns = returns
        return self

    def of(self, submitter: TaskClient) -> FlowHandle[R]:
        """Return this handle unchanged, because a flow can only be tracked through its own service.

        Args:
            submitter: Ignored.

        Returns:
            This handle.
        """
        return self

    async def steps(self) -> AsyncGenerator[StepStatus]:
        """Iterate over the steps of the flow, in the order in which they were defined.

        Yields:
            The task ID, name and state of each step. Nothing is yielded if the flow has expired from the store.

        Raises:
            StoreUnavailable: The store is unreachable.
        """
        start = 1
        while page := await self._service.read_flows(lambda flows, start=start: flows.steps(self.id, start)):
            for step in page:
                yield step
            start += len(page)

    async def _value_of(self, result: TaskResult) -> Raw:
        if result.state == "succeeded" and result.value is None:
            state = await self._service.read_flows(lambda flows: flows.state(self.id))
            if state is not None and state.end is not None and state.end < START:
                return Raw(await read_value(self._read_page, state.end))
            if state is None and result.note == GATHERED:
                raise TaskResultError(f"flow {self.id} succeeded, but the results of its members have expired")
        return await super()._value_of(result)

    async def _read_page(self, node: int, start: int) -> ResultPage | None:
        return await self._service.read_flows(lambda flows: flows.results(self.id, node, start))
