"""The waits of a task: `sleep`, `wait_for` and `run`. Each is a step whose value comes from elsewhere.

A wait is *polled* whenever the task reaches it. The poll returns the wait's value, or `Pending`.
"""

import logging
from collections.abc import Awaitable, Callable
from typing import Any, Final, Protocol, cast

from msgspec import Raw, json

from fogactors.errors import (
    BusUnavailable,
    QueueFull,
    StoreUnavailable,
    TaskResultError,
    WaitTimeout,
)
from fogactors.features.steps.signals import schema_of
from fogactors.features.steps.step import stored_name
from fogactors.features.steps.store import MAX_SUSPENSION_S, REJECTION, TIMED_OUT, VALUE, WAIT, Wait, WaitKind, field_of
from fogactors.features.steps.suspender import Pending
from fogactors.payloads.values import decode_value
from fogactors.tasks.define.handle import TaskClient, decode_encoded, encoded_value
from fogactors.tasks.define.task import TaskCall, Work
from fogactors.tasks.run.process.relay import StepClient
from fogactors.util.units import span
from fogactors.wire.calls import BAD_VALUE, reason
from fogactors.wire.codec import decode, encode
from fogactors.wire.ids import FLOW
from fogactors.wire.messages import TaskResult

MIN_POLL_S: Final = 60.0
"""The shortest interval at which a task looks for a result that should have woken it, in seconds."""
OUTAGE_DELAY_S: Final = 4.0


class ChildService(TaskClient, Protocol):
    """The interface that `run` requires from the service of its work."""

    name: str

    async def reserve_id(self, work: Work[Any]) -> str: ...
    async def submit_reserved(self, work: Work[Any], work_id: str) -> str: ...
    async def peek(self, task_id: str) -> TaskResult | None: ...
    def flow(self, flow_id: str) -> Any: ...


class Waits:
    """The polls of one task's waits."""

    def __init__(
        self, task_id: str, fingerprint: str | None, generation: int, client: StepClient, log: logging.Logger
    ) -> None:
        self._generation = generation
        self._task_id = task_id
        self._fingerprint = fingerprint
        self.client = client
        self._log = log

    async def poll(self, name: str, poll: Callable[[], Awaitable[Any]]) -> Any:
        """Call one of the other methods. An outage only makes the wait longer."""
        try:
            value = await poll()
        except (BusUnavailable, QueueFull, StoreUnavailable) as error:
            return Pending(OUTAGE_DELAY_S, f"waiting to continue {name!r}: {error}")
        if isinstance(value, Pending):
            return value._replace(delay_s=min(value.delay_s, MAX_SUSPENSION_S))
        return value

    async def sleep(self, name: str, seconds: float) -> Pending | None:
        wait, elapsed_s = await self._start(self._field(WAIT, 0, "sleep", name), Wait(seconds=seconds))
        if elapsed_s >= wait.seconds:
            return None
        return Pending(wait.seconds - elapsed_s, f"sleeping in {name!r} for {span(wait.seconds)}")

    async def signal(self, name: str, kind: Any, timeout_s: float) -> Any:
        fingerprint = stored_name("", self._fingerprint) or None
        new = Wait(seconds=timeout_s, schema=schema_of(kind), fingerprint=fingerprint)
        first, elapsed_s = await self._start(self._field(WAIT, 0, "signal", name), new)
        note = f"waiting for the signal {name!r} for up to {span(first.seconds)}"
        round_ = -1
        while True:
            round_ += 1
            wait, _ = await self._start(field_of(WAIT, round_, "signal", name), new)
            if wait.fingerprint != fingerprint:  # The round belongs to a task with the same ID, but other arguments.
                await self._reject(name, round_)
                continue

            field = field_of(VALUE, round_, "signal", name)
            value = await self.client.get(self._task_id, field)
            if value is None and elapsed_s >= first.seconds:
                value = await self.client.put(self._task_id, field, TIMED_OUT)
            if value is None:
                return Pending(first.seconds - elapsed_s, note)
            if value == TIMED_OUT:
                raise WaitTimeout(f"the signal {name!r} did not arrive within {span(first.seconds)}")
            try:
                return decode_value(value.encode(), kind)
            except BAD_VALUE as error:
                if wait.schema != new.schema and not await self._is_rejected(name, round_):
                    # Another version of the task may accept the value.
                    text = f"signal {name!r} does not match its type, which has changed: {reason(error)}"
                    raise TaskResultError(text) from error
                if await self._reject(name, round_):
                    self._log.warning("signal %r was ignored: %s", name, reason(error))
                note = f"waiting for the signal {name!r}; an earlier value was ignored: {reason(error):.200}"

    async def _is_rejected(self, name: str, round_: int) -> bool:
        return await self.client.get(self._task_id, field_of(REJECTION, round_, "signal", name)) is not None

    async def _reject(self, name: str, round_: int) -> bool:
        """Let senders use a signal's next round. Return whether this is new."""
        if await self._is_rejected(name, round_):
            return False
        await self.client.put(self._task_id, field_of(REJECTION, round_, "signal", name), "true")
        return True

    async def run(self, name: str, work: Work[Any], timeout_s: float) -> Any:
        first = work.task if isinstance(work, TaskCall) else cast("Any", work).first
        if first is None:  # The flow has nothing to run.
            return await (await cast("Any", work).submit()).result(0)
        service = cast("ChildService", first.service)
        value_field = self._field(VALUE, 0, "run", name)
        work_id = await self._submit(name, work, service)
        handle = cast("Any", work).restore_handle(work_id, service)

        value = await self.client.get(self._task_id, value_field)
        if value is None:
            result = await self._outcome(name, work_id, service, timeout_s)
            if isinstance(result, Pending):
                return result
            if result.skipped:
                return None
            source = service.flow(result.task_id) if result.task_id.endswith(FLOW) else handle
            value = bytes(await encoded_value(source, result)).decode()
            value = await self.client.put(self._task_id, value_field, value)
        return decode_encoded(handle, Raw(value))

    async def _outcome(self, name: str, work_id: str, service: ChildService, timeout_s: float) -> TaskResult | Pending:
        """Return the outcome of the work. A failure is final until this task is replayed, even if the work is."""
        field = self._field(VALUE, 1 + self._generation, "run", name)
        stored = await self.client.get(self._task_id, field)
        if stored is None:
            result, rest_s = await self._find_result(name, work_id, service, timeout_s)
            if isinstance(result, Pending) or (result.state == "succeeded" and not result.skipped):
                return result
            has_timed_out = rest_s <= 0 and result.state == "cancelled"
            stored = await self.client.put(
                self._task_id, field, TIMED_OUT if has_timed_out else encode(result).decode()
            )
        if stored == TIMED_OUT:
            raise WaitTimeout(f"the work of {name!r} did not finish in time, and was cancelled")
        return decode(stored.encode(), TaskResult)

    async def _submit(self, name: str, work: Work[Any], service: ChildService) -> str:
        """Submit the work, unless an earlier poll has done so, and return its ID.

        The ID is stored first, so that a crash cannot leave work that the task does not know.
        """
        submitted_field = self._field(WAIT, 1, "run", name)
        submitted = await self.client.get(self._task_id, submitted_field)
        if submitted is not None:
            return json.decode(submitted, type=Wait).child

        new_id = await service.reserve_id(work)
        reserved, _ = await self._start(self._field(WAIT, 0, "run", name), Wait(child=new_id, service=service.name))
        work_id = reserved.child
        if work_id == new_id or await service.peek(work_id) is None:
            work_id = await service.submit_reserved(work, work_id)
        wait, _ = await self._start(submitted_field, Wait(child=work_id, service=service.name))
        return wait.child

    async def _find_result(
        self, name: str, work_id: str, service: ChildService, timeout_s: float
    ) -> tuple[TaskResult | Pending, float]:
        """Return the result of the work, or of the work that it refers to, and the seconds until the timeout."""
        round_ = 1
        _, elapsed_s = await self._start(
            self._field(WAIT, round_, "run", name), Wait(child=work_id, service=service.name)
        )
        rest_s = timeout_s - elapsed_s
        while True:
            result = await service.peek(work_id)
            if result is None and rest_s <= 0:
                await service.cancel(work_id)  # If the work finishes first, its result stands.
                result = await service.peek(work_id)
            if result is None:
                poll_s = min(max(MIN_POLL_S, elapsed_s), rest_s if rest_s > 0 else OUTAGE_DELAY_S)
                return Pending(poll_s, f"waiting for {work_id} in {name!r}"), rest_s
            if result.see is None:
                return result, rest_s
            work_id = result.see
            round_ += 1
            await self._start(self._field(WAIT, round_, "run", name), Wait(child=work_id, service=service.name))

    def _field(self, prefix: str, round_: int, kind: WaitKind, name: str) -> str:
        return field_of(prefix, round_, kind, stored_name(name, self._fingerprint))

    async def _start(self, field: str, wait: Wait) -> tuple[Wait, float]:
        stored, elapsed_s = await self.client.start_wait(self._task_id, field, json.encode(wait).decode())
        return json.decode(stored, type=Wait), elapsed_s
