"""Deliver a batch of messages to the center, and perform the submission steps that need the central store.

If a task will never reach the center, its result is recorded in the site's store. Clients check both stores.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Sequence
from dataclasses import dataclass, field
from datetime import timedelta
from typing import Any, Final

from msgspec.structs import replace

from fogactors.bus.base import fits_property
from fogactors.bus.embedded.channel import MemoryDelivery
from fogactors.bus.embedded.shovel import Batch, Errors, attempt_all, message_of
from fogactors.clock import utc_now
from fogactors.core import Events
from fogactors.edge.backlog import Backlog, Expired, read
from fogactors.edge.center import Center
from fogactors.errors import FogError, MessageTooLarge, StoreFull, StoreUnavailable, WireError
from fogactors.runtime.connect import Clients
from fogactors.store.budget import Backpressure
from fogactors.store.results import duplicate_result
from fogactors.tasks.client.idempotency import IdempotencyKeys, scoped_key
from fogactors.tasks.deadletter import publish_dead_letter, result_of, try_decode_task, unhandled
from fogactors.tasks.executor.settle import dead_lettered
from fogactors.timeline import STEP_S
from fogactors.wire.codec import amend
from fogactors.wire.ids import FLOW
from fogactors.wire.messages import ErrorInfo, EventMessage, TaskMessage, TaskResult
from fogactors.wire.topology import DLX, EVENTS, TASK_QUEUES, WORK_PREFIX

EXPIRED_KEYS: Final = 10_000
"""The maximum size of the cache of idempotency keys that expired in the backlog."""


@dataclass(slots=True)
class Outbound:
    """A message that is being forwarded.

    Attributes:
        content: The decoded message, or `None` if it is invalid.
        changes: The fields to replace in the body. Encoding `content` would drop the fields of newer versions.
        is_needed: Whether the message must be published. It is false for a duplicate.
        has_claim: Whether an idempotency key must be confirmed after the message has been published.
        result: The local result to record, if the task is a duplicate.
    """

    delivery: MemoryDelivery
    content: TaskMessage | EventMessage | None = None
    changes: dict[str, Any] = field(default_factory=dict[str, Any])
    is_needed: bool = True
    has_claim: bool = False
    result: TaskResult | None = None
    error: WireError | None = None

    def change(self, name: str, value: object) -> None:
        self.changes[name] = value
        setattr(self.content, name, value)


@dataclass(frozen=True, slots=True)
class UplinkSender:
    """A sender of batches to the center. Call `prepare` and then `send` for each batch; both are safe to repeat."""

    backlog: Backlog
    local: Clients
    center: Center
    events: Events
    _expired_keys: OrderedDict[str, tuple[str, float, float]] = field(default_factory=OrderedDict[str, Any])
    """The holder of each key that expired in the backlog, and the start and end of its lifetime as Unix times."""

    async def prepare(self, batch: Batch) -> list[Outbound]:
        """Convert the messages to the center's clock, and find the duplicates. Raises `FogError`."""
        # Save the messages' delivery flags first, so that after a crash the site knows that they may have been sent.
        # Continue even if the disk is full, because forwarding frees disk space.
        await self.backlog.journal.saved()
        if not self.center.store.clock.is_shared:
            await self.center.store.check()
        await self.center.prepare(batch[0].queue)
        clock = self.center.store.clock
        if clock.epochs is None or clock.epochs.items[-1].true_offset is not None:  # The center's time may be wrong.
            self.backlog.journal.timeline.verify(clock.now().timestamp())
        outgoing = list(map(self._read, batch))
        await self._skip_cancelled(outgoing)
        await self._skip_finished([each for each in outgoing if each.delivery.redelivered])
        await self._claim_keys(outgoing)
        for error in filter(None, await attempt_all(self._record, [each.result for each in outgoing if each.result])):
            raise error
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
        text = "it was dropped because the uplink backlog exceeded [uplink] budget_mb"
        results = [_expired(task, text, each.redelivered) for each in batch if (task := try_decode_task(each))]
        await attempt_all(self._record, results)  # The budget applies even if the site's store is full.
        self.backlog.dropped += len(batch)
        return [None] * len(batch)

    async def expire(self, tasks: Sequence[Expired]) -> None:
        """Record that tasks in the backlog have missed their deadlines."""
        text = "its deadline passed while it was waiting for the uplink"
        await attempt_all(self._record, [_expired(task, text, stored.returns > 0) for task, stored in tasks])

    def _read(self, delivery: MemoryDelivery) -> Outbound:
        try:
            content = read(delivery.queue, delivery.stored.message)
            if isinstance(content, EventMessage) and not fits_property(content.event_type):
                raise WireError("the event type is longer than 255 bytes")
            if isinstance(content, TaskMessage) and FLOW in content.id:
                raise WireError("the task is a step of a flow in the site's store, so it cannot run at the center")
            self._correct_times(outbound := Outbound(delivery, content))
        except (WireError, OverflowError) as error:
            return Outbound(delivery, is_needed=False, error=WireError(str(error)))
        return outbound

    def _correct_times(self, outbound: Outbound) -> None:
        content, clock = outbound.content, self.center.store.clock
        timeline, saved_at = self.backlog.journal.timeline, outbound.delivery.stored.saved_at
        epoch = timeline.epochs.at(saved_at)
        if isinstance(content, TaskMessage):  # A task keeps its age, and thus the remaining delay and deadline.
            offset = epoch.offset if content.clock_offset is None else content.clock_offset
            error_s = clock.now().timestamp() - timeline.now() - timeline.epochs.downtime_since(saved_at) - offset
            if content.clock_offset != clock.offset:
                outbound.change("clock_offset", clock.offset)
        else:
            error_s = 0.0 if epoch.true_offset is None else epoch.true_offset - epoch.offset
        if abs(error_s) >= STEP_S:
            for name in ("created", "not_before", "deadline", "timestamp"):
                if (at := getattr(content, name, None)) is not None:
                    outbound.change(name, at + timedelta(seconds=error_s))
        if isinstance(content, TaskMessage) and content.wait_s:  # Time spent in the backlog counts toward the delay.
            due = content.not_before or content.created + timedelta(seconds=content.wait_s)
            outbound.change("wait_s", min(content.wait_s, max(0.0, (due - clock.now()).total_seconds())))

    async def _skip_cancelled(self, outgoing: Sequence[Outbound]) -> None:
        store, tasks = self.local.store, _tasks(outgoing)
        results = [await store.result(task_id) for task_id in await store.finished([task.id for _, task in tasks])]
        cancelled = {result.task_id for result in results if result is not None and result.state == "cancelled"}
        for each, task in tasks:  # A batch can contain several copies of a task.
            each.is_needed &= task.id not in cancelled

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
        keyed = [(each, task) for each, task in _tasks(outgoing) if each.is_needed and task.idempotency_key is not None]
        keyed = [
            (each, task) for each, task in keyed if task.unique_until is not None or self._apply_window(each, task)
        ]
        claims = await self._keys_of(*keyed[0]).claim_many([task for _, task in keyed]) if keyed else []
        holders = set[str]()
        for (each, task), claim in zip(keyed, claims, strict=True):
            each.is_needed = each.has_claim = not claim.confirmed and claim.task_id not in holders
            holders.add(claim.task_id)
            if task.unique_until is not None:
                each.change("unique_s", task.unique_s)
            if claim.task_id == task.id:
                continue
            each.result = duplicate_result(task, claim.task_id, utc_now())
            if each.has_claim:  # The holder may not have been published, so this task takes over its ID.
                each.is_needed = not await self.center.store.expired([claim.task_id])
                each.change("id", claim.task_id)
                each.change("hops", task.hops + 1)
                await self.local.store.delete_result(claim.task_id)  # The holder may have failed at this site.

    def _apply_window(self, outbound: Outbound, task: TaskMessage) -> bool:
        """Measure the lifetime of an explicit key from the submission. Return whether the key must still be claimed.

        Tasks that were submitted hours apart can be forwarded within seconds. If a key's lifetime started when it was
        claimed, tasks that reuse a short-lived key would be discarded as duplicates. The center has no record of keys
        that expired in the backlog, so the site checks those keys for duplicates locally.
        """
        key = scoped_key(_scope(outbound, task), task)
        expires = task.created.timestamp() + (task.unique_s or self.center.settings.store.idempotency_ttl_s)
        holder, start, end = self._expired_keys.get(key, (task.id, 0.0, 0.0))
        if holder != task.id and start <= task.created.timestamp() < end:
            outbound.is_needed, outbound.result = False, duplicate_result(task, holder, utc_now())
            return False
        if (rest_s := expires - self.center.store.clock.now().timestamp()) > 0:
            task.unique_s = rest_s
            return True
        self._expired_keys[key] = task.id, task.created.timestamp(), expires
        self._expired_keys.move_to_end(key)
        if len(self._expired_keys) > EXPIRED_KEYS:
            self._expired_keys.popitem(last=False)
        return False

    def _keys_of(self, outbound: Outbound, task: TaskMessage) -> IdempotencyKeys:
        return self.center.keys(_scope(outbound, task))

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
        if (result := result_of(dead_letter, try_decode_task(delivery))) is not None:
            await self._record(result)
        await publish_dead_letter(await self.local.open_bus(), DLX, dead_letter, timeout=settings.bus.publish_timeout_s)
        self.events.emit(dead_lettered(dead_letter, worker))

    async def _record(self, result: TaskResult) -> None:
        """Record a local result. Raises `FogError` if the site's store has no memory for it."""
        try:
            await self.local.store.record(result, ttl_s=self.local.settings.store.idempotency_ttl_s, can_wait=True)
        except (StoreFull, Backpressure):
            raise FogError("the site's own store is full; increase [store] memory_mb") from None
        except StoreUnavailable:
            return  # The disk is full. The journal saves the result once forwarding has freed some space.


def _scope(outbound: Outbound, task: TaskMessage) -> str:
    """Return the name of a task's service or task queue."""
    return (
        outbound.delivery.queue.removeprefix(WORK_PREFIX)
        .removesuffix(f".{task.priority}")
        .removesuffix(f".{task.tier}")
    )


def _expired(task: TaskMessage, text: str, was_sent: bool) -> TaskResult:
    hint = "; it had been sent without a confirm, so it may still have run" if was_sent else ""
    error = ErrorInfo(type="TaskExpired", message=text + hint)
    return TaskResult(
        task_id=task.id, name=task.name, state="expired", generation=task.generation, error=error, finished=utc_now()
    )


def _tasks(outgoing: Sequence[Outbound]) -> list[tuple[Outbound, TaskMessage]]:
    return [(each, each.content) for each in outgoing if isinstance(each.content, TaskMessage)]
