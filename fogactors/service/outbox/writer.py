"""Validate a task or a flow, and convert it to an outbox row. Only the upload of payloads requires a connection."""

import threading
from collections.abc import Awaitable, Callable, Generator
from contextlib import AbstractContextManager, contextmanager
from copy import copy
from dataclasses import dataclass
from datetime import timedelta
from functools import cache, cached_property
from typing import Any

from msgspec import Raw, json

from fogactors.errors import TaskDefinitionError
from fogactors.features.flows.advance import as_task
from fogactors.features.flows.define import Flow, Plan, chain, empty_handle
from fogactors.features.flows.handle import FlowHandle
from fogactors.features.flows.model import FlowHead
from fogactors.features.flows.relayed import FlowOutline
from fogactors.features.flows.returned import draft_nodes
from fogactors.payloads.references import has_references
from fogactors.runtime.config.settings import Settings
from fogactors.runtime.connect import routes_of, tiers_of
from fogactors.service.blocking.handle import BlockingHandle
from fogactors.service.client.base import Client, offload_rejection
from fogactors.service.client.child import route_in_worker
from fogactors.service.connection import remote_hosts
from fogactors.service.outbox.table import SavedFlow, SavedTask, SavedWork, new_row_id
from fogactors.service.service import Service
from fogactors.tasks.client.idempotency import check_key
from fogactors.tasks.client.messages import TaskRouter, correlate, message_of, seconds_until
from fogactors.tasks.define.handle import Handle
from fogactors.tasks.define.task import TaskCall, call_advice
from fogactors.tasks.define.times import check_deadline
from fogactors.tasks.run.interception import sending
from fogactors.tasks.run.process.channel import channel
from fogactors.tasks.run.process.frames import ReserveRow
from fogactors.tasks.slot import offloadable_task
from fogactors.util.clock import unix_time, utc_now
from fogactors.util.forks import Process, current_process
from fogactors.util.tracing import correlation_id
from fogactors.wire.calls import from_json
from fogactors.wire.codec import decode
from fogactors.wire.ids import FLOW, TaskIds
from fogactors.wire.messages import TaskMessage

Row = dict[str, Any]
"""The values of a new row, by column."""


@dataclass(frozen=True)
class _Draft[R]:
    """Validated work.

    Attributes:
        row: The row to insert, or `None` for a flow without steps.
        uploads: The arguments that refer to payloads, by the ID of their task.
    """

    handle: Handle[R]
    row: Row | None
    uploads: dict[str, Raw]

    async def upload(self, client: Client) -> None:
        for task_id, args in self.uploads.items():
            await client.upload(task_id, args)


class OutboxWriter:
    """The part of an outbox that runs inside the application's transaction. It is thread-safe."""

    def __init__(self, service: Service) -> None:
        self._service = service
        self._internals = service.internals

    async def write[R](self, work: TaskCall[R] | Flow[R], insert: Callable[[Row], Awaitable[object]]) -> Handle[R]:
        """Validate work, upload its payloads, pass its row to `insert`, and return its handle."""
        with self._drafting(work) as draft:
            if draft.uploads:
                await self._internals.use(draft.upload)
            if draft.row is not None:
                await insert(draft.row)
        return draft.handle

    def write_blocking[R](self, work: TaskCall[R] | Flow[R], insert: Callable[[Row], object]) -> BlockingHandle[R]:
        """Perform the same steps as `write` synchronously."""
        blocking = self._service.blocking
        with self._drafting(work) as draft:
            if draft.uploads:
                blocking.run_in_loop(lambda _: self._internals.use(draft.upload))
            if draft.row is not None:
                insert(draft.row)
        return blocking._wrap(draft.handle)  # pyright: ignore[reportPrivateUsage] - not for applications

    def _drafting[R](self, work: TaskCall[R] | Flow[R]) -> AbstractContextManager[_Draft[R]]:
        """Return a context manager that validates work, and runs its submit hooks around the block."""
        row_id = self._reserve_row()
        if isinstance(work, Flow):
            return self._drafting_flow(row_id, work)
        if not isinstance(work, TaskCall):  # pyright: ignore[reportUnnecessaryIsInstance]
            raise TaskDefinitionError(f"an outbox takes a call or a flow, not {work!r:.80}; {call_advice(work)}")
        if work.task.returns_flow:
            return self._drafting_flow(row_id, chain(work))
        return self._drafting_task(row_id, work)

    def _reserve_row(self) -> str:
        """Return the ID of a new row. Reject offloadable tasks, whose rows would stay at the center."""
        held = offloadable_task()
        if held is not None:
            raise offload_rejection(held.task, "use an outbox")
        if self._internals.is_relayed:  # Only the worker has the task's options, and the row counts as the worker's.
            return from_json(channel.request(ReserveRow(), self._service.name), str)
        return new_row_id(is_central=self._is_central())

    def _is_central(self) -> bool:
        """Return whether this process is known not to be at an edge site. Every site runs `fogactors up`."""
        is_forwarded = self._internals.connection.is_forwarded
        if is_forwarded is not None:
            return not is_forwarded
        return not (self._settings.uses_up or self._settings.is_unconfigured)

    @contextmanager
    def _drafting_task[R](self, row_id: str, call: TaskCall[R]) -> Generator[_Draft[R]]:
        self._internals.check_owner(call.task)
        options = call.task.settings
        task = correlate(message_of(call, _new_id, created=utc_now(), not_before=options.not_before))
        if options.delay_s:
            task.not_before = task.created + timedelta(seconds=options.delay_s)
        if options.deadline_s:
            task.deadline = task.created + timedelta(seconds=options.deadline_s)
        task.tier = options.placement or ""
        queue = self._validate(task)

        with sending(task, queue):
            handle = Handle(task.id, call.task, self._internals, name=task.name)
            yield self._draft(row_id, handle, SavedTask(task), {task.id: task.args})

    @contextmanager
    def _drafting_flow[R](self, row_id: str, flow: Flow[R]) -> Generator[_Draft[R]]:
        if flow.first is None:
            yield _Draft(empty_handle(flow), None, {})
            return
        self._internals.check_owner(flow.first)
        flow_id = _new_id() + FLOW
        plan = Plan(flow)
        planned = list(plan)  # The calls keep their payloads in the cache until they are uploaded.
        nodes = list(draft_nodes(planned))
        steps = {f"{flow_id}.{node.number}": node.task for node in nodes if node.name}
        for step in steps.values():
            self._validate(decode(bytes(step), TaskMessage))

        head = FlowHead(id=flow_id, name=flow.name, created=utc_now(), correlation_id=correlation_id() or flow_id)
        whole = as_task(head)
        with sending(whole, flow.name, is_flow=True):
            outline = FlowOutline(flow_id, flow.name, nodes, whole.headers, whole.traceparent)
            handle: Handle[R] = FlowHandle(flow_id, self._internals, name=flow.name, returns=plan.returns)
            yield self._draft(row_id, handle, SavedFlow(outline, correlation_id()), steps)

    def _draft[R](self, row_id: str, handle: Handle[R], work: SavedWork, arguments: dict[str, Raw]) -> _Draft[R]:
        row = {
            "id": row_id,  # An application may submit several tasks with the same custom ID.
            "service": self._service.name,
            "task_id": handle.id,
            "body": json.encode(work),
            "created": unix_time(),
        }
        uploads = {task_id: args for task_id, args in arguments.items() if has_references(args)}
        return _Draft(handle, row, uploads)

    def _validate(self, task: TaskMessage) -> str:
        """Check a task, and return its queue. The publisher selects the queue again, because tiers may change."""
        if task.idempotency_key is not None:
            check_key(task)
        delay_s = task.wait_s
        if task.not_before is not None:
            delay_s = seconds_until(task.not_before, task.created)
        if task.deadline is not None:
            check_deadline(task.name, delay_s, (task.deadline - task.created).total_seconds())
        if self._internals.is_relayed:  # A child process does not have the settings of its worker.
            return route_in_worker(self._service.name, task).origin or ""
        return self._router.route(copy(task)).origin or ""

    @cached_property
    def _settings(self) -> Settings:
        # `Service.settings` is not suitable, because it waits for `fogactors up` to start.
        return remote_hosts[0].settings if remote_hosts else self._internals.load_settings()

    @cached_property
    def _router(self) -> TaskRouter:
        settings = self._settings
        return TaskRouter(tiers_of(settings), routes_of(settings, self._service.name), settings.bus.max_time_limit_s)


def _new_id() -> str:
    ids, lock = _ids_of(current_process())
    with lock:
        return ids.new()


@cache
def _ids_of(_process: Process) -> tuple[TaskIds, threading.Lock]:
    """Return the ID generator of a process. A forked process would otherwise repeat the IDs of its parent."""
    return TaskIds(), threading.Lock()
