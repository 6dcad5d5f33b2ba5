"""Advance a flow: publish the steps whose turn it is, or record its end.

The submitter does so after it has added steps, and an executor after a step has ended. The reaper does so for each flow
that is due, which repairs a crash of any of them:

| crash after | then |
|---|---|
| a step's result is recorded | the flow is due |
| steps are taken | they are taken again after `Timings.flow_lease_s` |
| steps are published | the same, unless they have ended; the copies have the same ids, and one result each |
| the flow's result is recorded | the flow is due again after `Timings.flow_lease_s`, and is closed |
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import Final

import anyio
from msgspec.structs import asdict, replace

from fogactors.bus.base import Bus, Message
from fogactors.calls import error_info
from fogactors.errors import BusError, FogError, MessageTooLarge, WireError
from fogactors.messages import ErrorInfo, TaskMessage, TaskResult
from fogactors.store import Store
from fogactors.store.flows import START, FlowHead, ReadyStep
from fogactors.tasks.events import FlowDelayed
from fogactors.tasks.flows.results import error_of
from fogactors.tasks.history import HistoryWriter
from fogactors.timings import Timings
from fogactors.wire.codec import decode, encode
from fogactors.wire.topology import TASK_QUEUES, TASKS, WORK_PREFIX

WINDOW: Final = 2000
"""Steps of one flow that are published and have not ended. The others wait in the store, so a large flow does not fill
its queue, which holds 10,000 tasks."""
PUBLISH_S: Final = 5.0

GATHERED: Final = "the results of a gather are kept with its flow; read them with service.flow(id).result()"
"""The note in the result of a flow that ends with a gather. The list may be larger than a result may be."""
_ABANDONED: Final = ErrorInfo(
    type="PartiallySubmitted", message="the submitter stopped before the flow was complete; submit it again"
)


@dataclass(frozen=True, slots=True)
class Advancer:
    """A client that advances flows. Any number of them may work on the same flow.

    Args:
        bus: publishes steps.
        store: the store.
        now: returns the time of day.
        result_ttl_s: how long a flow and its result are kept after its end, in seconds.
        worker: its name in log events.
        emit: takes log events.
        history: gets records of the steps, and of the flow as their parent.
        timings: internal timeouts and intervals.
    """

    bus: Bus
    store: Store
    now: Callable[[], datetime]
    result_ttl_s: float
    worker: str
    emit: Callable[[FlowDelayed], None]
    history: HistoryWriter | None
    timings: Timings

    async def advance(self, flow_id: str) -> int | None:
        """Do the work that is due in a flow, and return the number of its steps at the broker.

        After an error, log it and return `None`: the flow will be due again.
        """
        try:
            if not self.store.clock.is_shared:
                await self.store.read_clock()
            published = 0
            while True:
                taken = await self.store.flows.take(flow_id, WINDOW, self.timings.flow_lease_s)
                if taken.is_finished:
                    await self._finish(flow_id)
                elif taken.steps:
                    await self._publish_all(flow_id, taken.steps)
                published += len(taken.steps)
                # There is room for more than a window only if steps have ended, and then their executors go on.
                if not taken.has_more or published >= WINDOW:
                    return taken.in_flight
        except FogError as error:
            self.emit(FlowDelayed(at=self.now(), worker=self.worker, flow_id=flow_id, error=str(error)))
            return None

    async def _publish_all(self, flow_id: str, steps: Sequence[ReadyStep]) -> None:
        now, published, errors = self.now(), list[int](), dict[int, FogError]()

        async def publish(position: int, step: ReadyStep) -> None:
            try:
                # Each step gets a time of its own, because tasks wait for a limit in the order of their creation.
                await self._publish(_task_of(step, now + timedelta(microseconds=position)))
                published.append(step.number)
            except (BusError, WireError) as error:
                errors[step.number] = error

        async with anyio.create_task_group() as group:
            for position, step in enumerate(steps):
                group.start_soon(publish, position, step)
        if published:
            await self.store.flows.confirm(flow_id, published)
        for number, error in errors.items():
            if not isinstance(error, (MessageTooLarge, WireError)):  # these two would be raised each time
                raise error
            step_id, info = f"{flow_id}.{number}", error_info(error)
            failed = TaskResult(task_id=step_id, name="", state="failed", error=info, finished=now)
            await self.store.record(failed, ttl_s=self.result_ttl_s)

    async def _publish(self, task: TaskMessage) -> None:
        # The exchange is not stored with the step: a submitter could then publish with the reaper's permissions.
        queue = task.origin or ""
        exchange, key = (TASK_QUEUES, queue) if queue.startswith(WORK_PREFIX) else (TASKS, queue.removeprefix("tasks."))
        message = Message(encode(task), type="task", correlation_id=task.correlation_id)
        await self.bus.publish(exchange, key, message, mandatory=True, timeout=PUBLISH_S)
        if self.history is not None:
            self.history.add(task, queue, "queued", task.created)

    async def _finish(self, flow_id: str) -> None:
        flows = self.store.flows
        state = await flows.state(flow_id)
        if state is None or state.end is None:
            return
        page = await flows.results(flow_id, state.end, 0) if state.end >= START else None
        last = page.items[0] if page is not None else None
        result = failure_of(state.head, _ABANDONED, self.now())
        if state.end < START:
            result = replace(result, state="succeeded", error=None, note=GATHERED)
        elif isinstance(last, TaskResult):
            if state.end == START or last.state == "succeeded":
                result = replace(result, state=last.state, error=last.error, value=last.value, note=last.note)
            else:
                result = replace(result, error=error_of(last))
        is_new = await self.store.record(result, ttl_s=self.result_ttl_s) == "recorded"
        if self.history is not None and (is_new or state.end == START):
            flow = as_task(state.head)
            # Only the last step's record has the value, because the console hides values by the name of their task.
            self.history.add(flow, None, result.state, result.finished, flow.created, error=result.error)
        await flows.close(flow_id, self.result_ttl_s)


def as_task(head: FlowHead) -> TaskMessage:
    """Return a flow as the history and a trace show it."""
    return TaskMessage(**asdict(head))


def failure_of(head: FlowHead, error: ErrorInfo, now: datetime) -> TaskResult:
    """Return the result of a flow that has failed."""
    return TaskResult(
        task_id=head.id,
        name=head.name,
        state="failed",
        error=error,
        created=head.created,
        finished=now,
        correlation_id=head.correlation_id,
        traceparent=head.traceparent,
    )


def _task_of(step: ReadyStep, now: datetime) -> TaskMessage:
    """Return the message of a step. Its delay and its deadline count from now; the executor delays an early task."""
    task = decode(bytes(step.task), TaskMessage)
    if task.deadline is not None:
        task.deadline += now - task.created
    if task.wait_s:
        task.not_before = now + timedelta(seconds=task.wait_s)
    elif task.after is not None and task.after < START:
        # Of two copies with different start times only one may begin (see `AttemptStart`), so no gather joins twice.
        task.not_before = task.not_before + timedelta(microseconds=now.microsecond) if task.not_before else now
    task.created = now
    task.hops = int(step.is_repeat)  # so that the executor checks for a result before it runs a repeat
    return task
