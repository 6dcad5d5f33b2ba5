"""The handle of a submitted flow."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Awaitable, Callable
from typing import Any, Protocol, TypeVar

from msgspec import Raw

from fogactors.messages import TaskResult
from fogactors.store.flows import START, FlowStore, ResultPage, StepStatus
from fogactors.tasks.client.handle import Handle, TaskClient
from fogactors.tasks.flows.results import read_value

R = TypeVar("R")
T = TypeVar("T")


class FlowClient(TaskClient, Protocol):
    """The methods that the handle of a flow needs of its service."""

    async def read_flows(self, question: Callable[[FlowStore], Awaitable[T]]) -> T: ...


class FlowHandle(Handle[R]):
    """A submitted flow: a `Handle` whose result, status and cancellation are those of the whole flow.

    `service.flow(id)` makes one in any process.
    """

    _service: FlowClient

    def __new__(cls, id: str, service: FlowClient, *, name: str = "", returns: Any = Any) -> FlowHandle[R]:  # noqa: A002
        self = super().__new__(cls, id, None, service, name=name)
        self._service = service
        self._returns = returns
        return self

    def of(self, submitter: TaskClient) -> FlowHandle[R]:
        """Return this handle: a flow is only followed by its service."""
        return self

    async def steps(self) -> AsyncGenerator[StepStatus]:
        """Yield the state of each step, in the order in which they were written; none once the flow has expired."""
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
        return await super()._value_of(result)

    async def _read_page(self, node: int, start: int) -> ResultPage | None:
        return await self._service.read_flows(lambda flows: flows.results(self.id, node, start))
