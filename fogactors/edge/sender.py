"""Deliver a batch of the backlog to the center, and do the parts of a submission that need the central store.

A task that will never reach the center gets a result in the site's own store instead, where clients also look.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import timedelta
from typing import Any, Final

from msgspec.structs import replace

from fogactors.bus.base import fits_property
from fogactors.bus.embedded.channel import MemoryDelivery
from fogactors.bus.embedded.shovel import Batch, Errors, attempt_all, message_of
from fogactors.core import Events
from fogactors.edge.backlog import CLOCK_TOLERANCE_S, Backlog, read
from fogactors.edge.center import Center
from fogactors.errors import FogError, MessageTooLarge, StoreError, WireError
from fogactors.messages import ErrorInfo, EventMessage, TaskMessage, TaskResult
from fogactors.runtime.connect import Clients
from fogactors.store.budget import Backpressure
from fogactors.store.embedded.uplink import DUPLICATE_OF
from fogactors.store.flows import FLOW
from fogactors.tasks.client.idempotency import IdempotencyKeys
from fogactors.tasks.deadletter import publish_dead_letter, result_of, try_decode_task, unhandled
from fogactors.tasks.executor.settle import dead_lettered
from fogactors.tasks.times import utc_now
from fogactors.wire.codec import amend
from fogactors.wire.topology import DLX, EVENTS, TASK_QUEUES, WORK_PREFIX

_DROPPED: Final = ErrorInfo(
    type="TaskExpired", message="it was dropped because the uplink backlog exceeded [uplink] budget_mb"
)


@dataclass(slots=True)
class Outbound:
    """A message that is being forwarded.

    Attributes:
        content: The decoded message, or `None` if it is invalid.
        changes: The fields to replace in the body. Encoding `content` would drop the fields of newer versions.
        is_needed: Whether the message must be published. It is false for a duplicate.
        has_claim: Whether an idempotency key must be confirmed after the message has been published.
    """

    delivery: MemoryDelivery
    content: TaskMessage | EventMessage | None = None
    changes: dict[str, Any] = field(default_factory=dict[str, Any])
    is_needed: bool = True
    has_claim: bool = False
    error: WireError | None = None

    def change(self, name: str, value: object) -> None:
        self.changes[name] = value
        setattr(self.content, name, value)


@dataclass(frozen=True, slots=True)
class Sender:
    """The steps that deliver one queue's batch: `prepare`, and then `send`. Both are safe to repeat."""

    backlog: Backlog
    local: Clients
    center: Center
    events: Events

    async def prepare(self, batch: Batch) -> list[Outbound]:
        """Convert the messages to the center's clock, and find the duplicates. Raises `BusError` or `StoreError`."""
        # Save the messages' delivery marks first, so that a crash cannot hide that they may have been sent. On a full
        # disk, continue anyway, because forwarding is what frees the space.
        await self.backlog.journal.saved()
        if not self.center.store.clock.is_shared:
            await self.center.store.check()
        await self.center.prepare(batch[0].queue)
        outgoing = list(map(self._read, batch))
        await self._skip_cancelled(outgoing)
        await self._skip_finished([each for each in outgoing if each.delivery.redelivered])
        await self._claim_keys(outgoing)
        return outgoing

    async def send(self, outgoing: Sequence[Outbound]) -> Errors:
        """Publish the messages in order, and wait for the confirms. Raises `StoreError`."""
        errors = await attempt_all(self._publish, outgoing)
        published = _tasks([each for each, error in zip(outgoing, errors, strict=True) if each.has_claim and not error])
        if published:
            await self._keys_of(*published[0]).confirm_many([task for _, task in published])
        return errors

    async def drop(self, batch: Batch) -> Errors:
        """Record that the tasks in a batch were dropped from the backlog."""
        tasks = filter(None, map(try_decode_task, batch))
        await attempt_all(self._record, [_result(task, state="expired", error=_DROPPED) for task in tasks])
        self.backlog.dropped += len(batch)
        return [None] * len(batch)

    def _read(self, delivery: MemoryDelivery) -> Outbound:
        try:
            content = read(delivery.queue, delivery.stored.message)
            if isinstance(content, EventMessage) and not fits_property(content.event_type):
                raise WireError("the event type is longer than 255 bytes")
            if isinstance(content, TaskMessage) and FLOW in content.id:
                raise WireError("the task is a step of a flow in the site's store, so it cannot run at the center")
            self._correct_times(outbound := Outbound(delivery, content))
        except (WireError, OverflowError) as error:
            return Outbound(delivery, error=WireError(str(error)))
        return outbound

    def _correct_times(self, outbound: Outbound) -> None:
        content, clock = outbound.content, self.center.store.clock
        offset_s = self.backlog.steps.since(outbound.delivery.stored) - clock.skew_s
        if abs(offset_s) >= CLOCK_TOLERANCE_S:
            for name in ("created", "not_before", "deadline", "timestamp"):
                if (at := getattr(content, name, None)) is not None:
                    outbound.change(name, at + timedelta(seconds=offset_s))
        if isinstance(content, TaskMessage) and content.wait_s:  # The time in the backlog counts toward the delay.
            due = content.not_before or content.created + timedelta(seconds=content.wait_s)
            outbound.change("wait_s", min(content.wait_s, max(0.0, (due - clock.now()).total_seconds())))

    async def _skip_cancelled(self, outgoing: Sequence[Outbound]) -> None:
        store, tasks = self.local.store, {task.id: each for each, task in _tasks(outgoing)}
        for task_id in await store.finished(list(tasks)):
            if (result := await store.result(task_id)) is not None and result.state == "cancelled":
                tasks[task_id].is_needed = False

    async def _skip_finished(self, resent: Sequence[Outbound]) -> None:
        """Prevent a second outcome for tasks that may have reached the center without being confirmed.

        A nonzero hop count makes the executor check for an existing result. That is not enough after a long outage,
        because the result may have expired.
        """
        tasks = _tasks(resent)
        finished = set(await self.center.store.expired([task.id for _, task in tasks if not task.generation]))
        for each, task in tasks:
            each.change("hops", task.hops + 1)
            each.is_needed &= task.id not in finished

    async def _claim_keys(self, outgoing: Sequence[Outbound]) -> None:
        """Claim the idempotency keys, with the protocol that `fogactors.tasks.client.idempotency` describes."""
        keyed = [(each, task) for each, task in _tasks(outgoing) if task.idempotency_key is not None]
        # A finished task has released its unique key, and must not claim it again.
        if not (keyed := [(each, task) for each, task in keyed if each.is_needed or task.unique_until is None]):
            return
        claims = await self._keys_of(*keyed[0]).claim_many([task for _, task in keyed])
        holders, duplicates = set[str](), list[TaskResult]()
        for (each, task), claim in zip(keyed, claims, strict=True):
            each.has_claim = not claim.confirmed and claim.task_id not in holders
            each.is_needed &= each.has_claim
            holders.add(claim.task_id)
            if task.unique_until is not None:
                each.change("unique_s", task.unique_s)
            if claim.task_id != task.id:
                duplicates.append(_result(task, state="succeeded", note=DUPLICATE_OF + claim.task_id))
                each.change("id", claim.task_id)
                each.change("hops", task.hops + 1)
        await attempt_all(self._record, duplicates)

    def _keys_of(self, outbound: Outbound, task: TaskMessage) -> IdempotencyKeys:
        name = outbound.delivery.queue.removeprefix(WORK_PREFIX)
        return self.center.keys(name.removesuffix(f".{task.priority}").removesuffix(f".{task.tier}"))

    async def _publish(self, outbound: Outbound) -> None:
        delivery, content = outbound.delivery, outbound.content
        try:
            if outbound.error is not None:
                raise outbound.error
            if not outbound.is_needed:
                return
            message = message_of(delivery)
            if outbound.changes:
                message = replace(message, body=amend(message.body, outbound.changes, message.content_type))
            if isinstance(content, EventMessage):
                await self.center.publish(EVENTS, content.event_type, message, mandatory=False)
            else:  # If the task is not due yet, the executor that receives it delays it.
                await self.center.publish(TASK_QUEUES, delivery.queue, message)
        except (WireError, MessageTooLarge) as error:
            outbound.has_claim = False
            await self._dead_letter(delivery, error)

    async def _dead_letter(self, delivery: MemoryDelivery, error: FogError) -> None:
        """Move a message that the center can never accept to the site's dead letters."""
        settings = self.local.settings
        worker = f"{settings.node.name}/uplink"
        dead_letter = replace(unhandled(delivery, error, utc_now(), worker), attempts=0)
        await publish_dead_letter(await self.local.open_bus(), DLX, dead_letter, timeout=settings.bus.publish_timeout_s)
        self.events.emit(dead_lettered(dead_letter, worker))
        if (result := result_of(dead_letter, try_decode_task(delivery))) is not None:
            await self._record(result)

    async def _record(self, result: TaskResult) -> None:
        # A full store must not stop the backlog from draining. `fogactors status` reports the store's condition.
        with suppress(StoreError, Backpressure):
            await self.local.store.record(result, ttl_s=self.local.settings.store.idempotency_ttl_s, can_wait=True)


def _tasks(outgoing: Sequence[Outbound]) -> list[tuple[Outbound, TaskMessage]]:
    return [(each, each.content) for each in outgoing if isinstance(each.content, TaskMessage)]


def _result(task: TaskMessage, **fields: Any) -> TaskResult:
    return TaskResult(task_id=task.id, name=task.name, generation=task.generation, finished=utc_now(), **fields)
