"""Results that are sent over the uplink. They cannot refer to other records in their store."""

from __future__ import annotations

from datetime import datetime
from functools import partial

from msgspec import Raw
from msgspec.structs import replace

from fogactors.errors import ResultExpired, TaskResultError
from fogactors.features.flows.model import START
from fogactors.features.flows.results import read_value
from fogactors.features.flows.store import FlowStore
from fogactors.store import Store
from fogactors.store.results import result_key
from fogactors.tasks.client.tracker import Tracker
from fogactors.tasks.payloads.client import Payloads
from fogactors.tasks.payloads.index import Holder
from fogactors.wire.calls import error_info
from fogactors.wire.ids import FLOW, flow_key, node_of
from fogactors.wire.messages import TaskResult


async def final_result(store: Store, tracker: Tracker, task_id: str) -> TaskResult | None:
    """Return a task's result with its value, following duplicates and returned flows. Raises `ResultExpired`."""
    if (first := await _read(tracker, task_id)) is None:
        return None
    result = first
    while result is not None and result.see is not None:
        result = await _read(tracker, result.see)
    if result is not None and result.task_id.endswith(FLOW) and result.state == "succeeded" and result.value is None:
        flows = FlowStore(store)
        try:
            if (state := await flows.state(result.task_id)) is not None and state.end is not None and state.end < START:
                result.value = Raw(await read_value(partial(flows.results, result.task_id), state.end))
                result.code = result.note = None
            elif result.code == "gathered":
                raise ResultExpired
        except TaskResultError as error:
            result.state, result.error, result.code = "failed", error_info(error), None
    return result and replace(result, task_id=task_id, generation=first.generation)


async def _read(tracker: Tracker, task_id: str) -> TaskResult | None:
    if (result := await tracker.result(task_id)) is None and await tracker.has_expired(task_id):
        raise ResultExpired
    return result


def undeliverable(task_id: str, error: Exception, finished: datetime) -> TaskResult:
    """Return the result that a site records if the payloads of the actual result can never reach it."""
    info = error_info(error)
    info = replace(info, message=f"the task ran, but its result cannot be sent to the site: {info.message}")
    return TaskResult(task_id=task_id, name="", state="failed", error=info, finished=finished)


async def store_value(payloads: Payloads, result: TaskResult, limit: int) -> None:
    """Store the payloads of a result that has arrived, and reduce its value to `limit` bytes."""
    if result.value is not None:
        keys = [result_key(result.task_id)]
        if (node := node_of(result.task_id)) is not None:
            keys += flow_key(node[0]), result_key(node[0])
        holder = Holder(f"result {result.task_id}", "result", keys, result.generation)
        result.value = await payloads.put(result.value, limit, holder)
