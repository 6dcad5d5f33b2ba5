"""Let clients wait for, look up and cancel a flow by its ID, as they do for a task."""

from dataclasses import dataclass, field
from functools import partial
from typing import Final

from fogactors.errors import StoreError, TaskResultError, WireError
from fogactors.features.flows.loss import finish_if_lost
from fogactors.features.flows.store import FlowStore
from fogactors.store.breaker import is_corrupt
from fogactors.store.loss import mark_of
from fogactors.tasks.client.hooks import ResultHooks
from fogactors.wire.ids import FLOW, is_generated, node_of
from fogactors.wire.messages import TaskResult, TaskState
from fogactors.wire.operations import TaskStatus

REMEMBERED_FLOWS: Final = 10_000
"""The number of finished flows that a client remembers, so that it does not report them as lost after a data loss."""


@dataclass(eq=False)
class FlowTracking(ResultHooks):
    """The hooks for the results of flows and their steps."""

    _finished: dict[str, TaskState] = field(default_factory=dict[str, TaskState])

    async def read(self, task_id: str, stored: TaskResult | None) -> TaskResult | None:
        """Return a flow's result. If the flow was lost, record its outcome first."""
        if not task_id.endswith(FLOW):
            return stored
        last_state = self._finished.get(task_id)
        if stored is None and last_state in (None, "cancelled"):
            is_lost = await self._finish_if_lost(task_id, is_cancelled=last_state == "cancelled")
            if is_lost:
                stored = await self.store.result(task_id)
        if stored is not None and stored.state != "failed":  # A failed flow may be resumed and then lost.
            self._finished[task_id] = stored.state
            if len(self._finished) > REMEMBERED_FLOWS:
                del self._finished[next(iter(self._finished))]
        return stored

    async def status(self, task_id: str) -> TaskStatus | None:
        if not task_id.endswith(FLOW):
            return None
        flow = await FlowStore(self.store).state(task_id)
        if flow is None:
            return None
        status = partial(TaskStatus, task_id=task_id, name=flow.head.name)
        if flow.is_closed and flow.has_failed:  # A failed flow can outlive its result.
            return status(state="failed")
        note = f"{flow.finished} of {flow.steps} steps have finished"
        progress = flow.finished / max(1, flow.steps)
        return status(state="running", since=flow.head.created, progress=progress, note=note)

    async def generation(self, task_id: str) -> int:
        node = node_of(task_id)
        if node is None:
            return 0
        return await FlowStore(self.store).generation(*node)

    async def cancelling(self, task_id: str) -> float | None:
        if not task_id.endswith(FLOW):
            return None
        try:
            state = await FlowStore(self.store).state(task_id)
            if state is not None:
                return state.head.result_ttl
            if is_generated(task_id) and mark_of(task_id) is None:
                return None  # A flow that an actor has submitted has no mark, and may still be in an outbox.
            result = await self.read(task_id, await self.store.result(task_id))
        except (StoreError, WireError) as error:
            if is_corrupt(error):  # A corrupt flow can still be cancelled.
                return None
            raise
        if result is None and not await self.store.expired([task_id]):
            raise TaskResultError(f"cannot cancel flow {task_id}: it has finished and expired, or it never existed")
        return None

    async def recorded(self, result: TaskResult) -> None:
        """Finish a step's flow if it was lost. No executor advances the flow, and a missing flow never becomes due."""
        node = node_of(result.task_id)
        if node is not None:
            flow_id, _ = node
            await self._finish_if_lost(flow_id, is_cancelled=result.code == "flow_cancelled", has_step=True)

    async def _finish_if_lost(self, flow_id: str, *, is_cancelled: bool, has_step: bool = False) -> bool:
        return await finish_if_lost(
            self.store,
            flow_id,
            self.now(),
            self.result_ttl_s,
            self.worker,
            self.emit,
            is_cancelled=is_cancelled,
            has_step=has_step,
        )
