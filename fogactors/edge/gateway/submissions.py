"""Check the messages from a site's backlog, and submit them at the center."""

from __future__ import annotations

import asyncio
import math
import sys
from collections.abc import AsyncGenerator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager, suppress
from datetime import datetime, timedelta
from functools import partial
from graphlib import CycleError, TopologicalSorter
from typing import Any, Final

import anyio
from msgspec import Raw, json
from msgspec.structs import replace

from fogactors.bus.base import Message, fits_property
from fogactors.edge.gateway.peer import CONCURRENCY, SitePeer
from fogactors.edge.protocol import (
    EVENT_QUEUE,
    MAX_PART_BYTES,
    Blob,
    Forward,
    Forwarded,
    Item,
    OfferRequest,
    Quote,
    is_permanent,
    rank_of,
)
from fogactors.embedded.broker.routing import topic_matches
from fogactors.embedded.broker.shovel import attempt_all
from fogactors.errors import AccessRefused, FogError, MessageTooLarge, QueueFull, QueueMissing, StoreError, WireError
from fogactors.features.actors.fallback import batch_item
from fogactors.features.actors.store import ActorStore, Batch
from fogactors.features.actors.timers import ActorClock
from fogactors.features.actors.turn import MAX_MESSAGE_BYTES, check_size
from fogactors.features.client import CLIENT_HOOKS
from fogactors.features.flows.define import Outlined
from fogactors.features.flows.model import END, START, FlowNode
from fogactors.features.flows.submit import FlowSubmitter
from fogactors.runtime.connect import tiers_of
from fogactors.store.results import duplicate_result
from fogactors.store.sites import SUBSCRIPTIONS
from fogactors.tasks.interception import relayed
from fogactors.tasks.payloads.index import Holder
from fogactors.tasks.payloads.references import has_references
from fogactors.tasks.payloads.values import inflate
from fogactors.tasks.placement import Placement
from fogactors.tasks.routes import placement_of
from fogactors.util.clock import loop_time
from fogactors.wire.calls import BAD_VALUE
from fogactors.wire.codec import decode, encode
from fogactors.wire.ids import FLOW, is_custom, scoped
from fogactors.wire.messages import ActorBatch, ActorMessage, EventMessage, TaskMessage
from fogactors.wire.topology import EVENTS, TASK_QUEUES, WORK_PREFIX
from fogactors.wire.work import actor_service

PAUSE_S: Final = 600.0
"""The time in seconds that a site's events wait for a full queue that has a consumer but makes no progress."""
ROOM_WAIT_S: Final = 3.0
ROOM_POLL_S: Final = 0.1
"""The timeout and the polling interval of a request that waits for space in such a queue, in seconds."""
MAX_ID: Final = 900
MAX_QUEUES: Final = 1000
MAX_LABELS: Final = 100
MAX_HOLDERS: Final = 1000

Step = tuple[Callable[[], Awaitable[object]], bool]
"""A function that submits a checked message, and whether it may run concurrently with its neighbors."""


class SiteSubmissions:
    """The part of a session that handles `Forward` requests."""

    def __init__(self, peer: SitePeer) -> None:
        self._peer, self._center, self._store = peer, peer.center, peer.center.store
        self._in_progress: dict[asyncio.Event, str] = {}
        """The queue of each unfinished batch, by the event that is set when the batch finishes."""
        self._confirmed: dict[str, int] = {}
        """The number of the last batch that was accepted completely, by queue."""
        self._subscriptions: list[list[str]] = []
        self._paused_at = math.inf
        self._share = asyncio.Semaphore(CONCURRENCY // 4)
        self._labels = {""}
        self._holders: dict[object, tuple[str, datetime]] = {}
        """The task that holds each recent unique key, and the time at which the site sent that task."""

    async def forward(self, request: Forward) -> Forwarded:
        """Submit a batch in order. After an error that is not permanent, reject the remaining messages too."""
        queue = request.queue
        errors = dict[int, FogError]()
        displaced = 0
        if sum(each.body.size for each in request.items[1:] if isinstance(each.body, Blob)) > MAX_PART_BYTES * 8:
            raise MessageTooLarge("a batch may contain only one large message")
        async with self._in_order(queue):
            if request.after not in (0, self._confirmed.pop(queue, 0)):
                raise FogError("an earlier batch was not accepted")
            if queue == EVENT_QUEUE:
                displaced = await self._forward_events(request.items, errors)
            elif (service := actor_service(queue)) is not None:
                self._peer.require(service, is_exact=True)
                await self._submit(request.items, partial(self._read_tells, service), errors)
            else:
                await self._prepare_queue(queue)
                await self._submit(request.items, partial(self._read_task, queue), errors)
            if all(map(is_permanent, errors.values())) and len(self._confirmed) < MAX_QUEUES:
                self._confirmed[queue] = request.number
        failures = {index: (type(error).__name__, str(error)) for index, error in errors.items()}
        # One error message is enough for all the messages that will be retried.
        first = min((index for index, error in errors.items() if not is_permanent(error)), default=0)
        brief = {index: ("", "") for index, error in errors.items() if index > first and not is_permanent(error)}
        return Forwarded(failures | brief, displaced)

    @asynccontextmanager
    async def _in_order(self, queue: str) -> AsyncGenerator[None]:
        """Wait for the earlier batches that come from the same queue or have a higher priority."""
        earlier = [done for done, it in self._in_progress.items() if it == queue or rank_of(it) < rank_of(queue)]
        self._in_progress[finished := asyncio.Event()] = queue
        try:
            for each in earlier:
                await each.wait()
            yield
        finally:
            del self._in_progress[finished]
            finished.set()

    async def _submit(
        self, items: Sequence[Item], read: Callable[[Item, bytes], Awaitable[Step]], errors: dict[int, FogError]
    ) -> None:
        steps: dict[int, Callable[[], Awaitable[object]]] = {}

        async def flush() -> None:
            results = await attempt_all(lambda step: step(), steps.values())
            errors.update((index, error) for index, error in zip(steps, results, strict=True) if error)
            steps.clear()

        async with self._share, self._center.batches:
            blocker = None
            for index, item in enumerate(items):
                try:
                    if blocker is not None:
                        raise blocker
                    step, is_concurrent = await read(item, self._peer.unpack(item.body))
                except FogError as error:
                    errors[index], blocker = error, None if is_permanent(error) else error
                    continue
                except (OverflowError, *BAD_VALUE) as error:
                    errors[index] = WireError(f"the message is invalid: {error}")
                    continue
                if not is_concurrent:
                    await flush()
                steps[index] = step
                if not is_concurrent:
                    await flush()
                    blocker = next((each for each in errors.values() if not is_permanent(each)), None)
            await flush()

    # -- tasks and flows

    async def _prepare_queue(self, queue: str) -> None:
        self._peer.require(queue.removeprefix(WORK_PREFIX) if queue.startswith(WORK_PREFIX) else "")
        found = placement_of(queue, tiers_of(self._center.settings).names)
        if found is not None:
            try:
                self._check_label(found[1].label)
            except WireError:
                return  # Each task is rejected separately, so that it becomes a dead letter at the site.
            await self._center.submitter(found[0]).components.prepare(str(found[1]))

    async def _read_task(self, queue: str, item: Item, body: bytes) -> Step:
        task = decode(body, TaskMessage, item.content_type)
        clock = self._store.clock
        self._check_label(queue.partition("@")[2].partition(".")[0])
        if len(task.id) > MAX_ID or task.id.partition(FLOW)[2]:
            raise WireError("the task's ID is too long, or belongs to a step of a flow in the site's store")
        is_reused = task.may_be_duplicate and is_custom(task.id) and not item.is_resent
        self._restrict(task)
        task.id = scoped(task.id, self._peer.name)
        task.origin = queue
        task.clock_offset = clock.offset
        _shift(task, item, "created", "not_before", "deadline")
        if task.wait_s:  # Time spent in the backlog counts toward the delay.
            due = task.not_before or task.created + timedelta(seconds=task.wait_s)
            task.wait_s = min(task.wait_s, max(0.0, (due - clock.now()).total_seconds()))
        self._peer.remember(task.id)
        if item.is_resent:
            # The task may have reached the center without being confirmed, so the executor must look for a result.
            # That is not enough after a long outage, because the result may have expired.
            task.mark_possible_duplicate()
            if not task.generation and await self._store.expired([task.id]):
                return _skip, True
        if is_reused:
            await self._store.reuse_id(task.id)
        if has_references(task.args):
            self._peer.require_payloads(bytes(task.args))
        if task.id.endswith(FLOW):
            return partial(self._submit_flow, queue.removeprefix(WORK_PREFIX), task, self._read_flow(task)), False
        if has_references(task.args):
            holder = Holder(task.id, generation=task.generation, delay_s=task.wait_s or 0.0)
            await self._center.payloads.store_references(task.args, holder)
        if task.unique_until is None:
            return partial(self._publish_task, task), True
        return partial(self._publish_unique, task, item), False

    def _restrict(self, task: TaskMessage) -> None:
        """Clear the fields with which a task could affect other tasks, and add the site's name."""
        site = self._peer.name
        settings = self._center.settings
        if task.unique_until in (None, "window"):  # The site has already claimed such a key.
            task.idempotency_key = task.unique_until = None
        task.idempotency_key = task.idempotency_key and f"{task.idempotency_key}@{site}"
        task.revocations = tuple(scoped(each[:MAX_ID], site) for each in task.revocations)
        task.site = site
        task.reply_to = None
        task.sequence = None
        task.flow_generation = 0
        task.must_register = False
        task.result_channel = None
        # A result must last until the gateway notices that the site is offline, and holds the result.
        if (task.result_ttl or settings.store.result_ttl_s) < 2 * self._peer.ttl_s:
            task.result_ttl = 2 * self._peer.ttl_s

    def _check_label(self, label: str) -> None:
        if label in self._center.sites:
            raise WireError(f"site {self._peer.name} may not send a task to site {label}; submit it at the center")
        if label not in self._labels and len(self._labels) > MAX_LABELS:
            raise WireError(f"a site may use at most {MAX_LABELS} labels, because each one needs queues at the center")
        self._labels.add(label)

    async def _publish_task(self, task: TaskMessage) -> None:
        # If the task is not due yet, the executor that receives it delays it.
        message = Message(encode(task), type="task", correlation_id=task.correlation_id, priority=_level(task))
        await self._center.bus.publish(TASK_QUEUES, task.origin or "", message)

    async def _publish_unique(self, task: TaskMessage, item: Item) -> None:
        """Publish a task unless its key is held, or was held by a task that was in the backlog at the same time."""
        settings = self._center.settings
        queue = (task.origin or "").removeprefix(WORK_PREFIX)
        scope = queue.removesuffix(f".{task.priority}").removesuffix(f".{task.tier}")
        ttl_s = settings.store.idempotency_ttl_s
        keys = CLIENT_HOOKS.keys(self._store, ttl_s, scope, settings.timings)
        holder, left_at = self._holders.get(key := (scope, task.name, task.idempotency_key), ("", None))
        if left_at is None or task.created > left_at or holder == task.id:
            holder = await keys.publish(replace(task), self._publish_task)
            if holder == task.id and not item.is_resent:
                self._holders[key] = holder, task.created + timedelta(seconds=item.age_s)
            if len(self._holders) > MAX_HOLDERS:
                del self._holders[next(iter(self._holders))]
        if holder != task.id:
            await self._store.record(duplicate_result(task, holder, self._store.clock.now()), ttl_s=ttl_s)

    def _read_flow(self, task: TaskMessage) -> Outlined:
        nodes = [
            decode(bytes(each), FlowNode)
            for each in json.decode(inflate(task.args), type=dict[str, list[Raw]])["nodes"]
        ]
        if not _is_consistent(nodes):
            raise WireError("the nodes of the flow are inconsistent")
        for index, node in enumerate(nodes):
            if node.name:
                step = decode(bytes(node.task), TaskMessage)
                self._check_label(Placement.parse(step.tier).label)
                step.unique_until = step.submission = None
                self._restrict(step)
            nodes[index] = replace(node, parent=0, queue="", task=Raw(encode(step) if node.name else b"null"))  # pyright: ignore
        return Outlined(task.name, nodes)

    async def _submit_flow(self, service: str, task: TaskMessage, flow: Outlined) -> None:
        self._peer.require(service, is_exact=True)
        if await self._store.result(task.id) is not None:  # The flow has already finished, or was cancelled.
            return
        submitter = self._center.submitter(service)
        with relayed((task.headers, task.traceparent)):
            submission = await FlowSubmitter(submitter).submission(flow, task.id)
        submission.load()
        for batch in submission.batches():  # `Submission.run` would fail the flow after an error.
            await submission.add(batch)
        await submitter.write_history()

    # -- offloaded tasks

    async def offer(self, request: OfferRequest) -> Quote:
        """Submit a task unless its queue is too long. If this raises an error, the task may have been submitted."""
        if request.item is None:
            await self._prepare_queue(request.queue)
            return await self._quote(request.queue)
        async with self._share, self._center.batches:
            return await self._offer(request.queue, request.item, request.max_queued)

    async def _offer(self, queue: str, item: Item, max_queued: int) -> Quote:
        center = self._center
        service = queue.removeprefix(WORK_PREFIX).partition(".")[0]
        try:
            await self._prepare_queue(queue)
            task = decode(body := self._peer.unpack(item.body), TaskMessage, item.content_type)
            if FLOW in (task_id := scoped(task.id, self._peer.name)):
                raise WireError("a flow cannot be offloaded")
            if not item.is_resent and is_custom(task.id) and await self._store.result(task_id):
                return Quote(refusal="the center had the result of an earlier task with its ID")
            if not item.is_resent and await center.lacks_task(service, task.name):
                return Quote(refusal="the center's workers had no task with its name")
            publish, _ = await self._read_task(queue, item, body)
        except (FogError, OverflowError, *BAD_VALUE) as error:
            if item.is_resent:
                raise
            return Quote(refusal=f"the center rejected it: {error}")
        if item.is_resent:  # An earlier offer may have been accepted.
            await publish()
            return Quote(is_accepted=True)
        async with center.offers.setdefault(queue, asyncio.Lock()):
            quote = await self._quote(queue)
            now = self._store.clock.now()
            if not quote.refusal and quote.queued <= max_queued:
                await publish()
                return Quote(quote.queued, is_accepted=True, unix_time=now.timestamp())
        if has_references(body):
            await center.payloads.release(task_id)
        return quote

    async def _quote(self, queue: str) -> Quote:
        base = queue.removesuffix(".high").removesuffix(".low")
        try:
            queues = [f"{base}.high", base, f"{base}.low"][: rank_of(queue) + 1]
            infos = [await self._center.bus.inspect(each) for each in queues]
        except QueueMissing:
            infos = []
        has_worker = any(each.consumers for each in infos)
        return Quote(sum(each.ready for each in infos), "" if has_worker else "the center had no worker for it")

    # -- messages for durable actors

    async def _read_tells(self, service: str, item: Item, body: bytes) -> Step:
        batch = decode(body, ActorBatch)
        settings = self._center.settings
        messages = json.decode(batch.messages, type=list[ActorMessage])
        messages = [replace(self.restrict_message(service, each, item.age_s), timeout_s=0.0) for each in messages]
        items = [batch_item(each, json.encode(each)) for each in messages]
        # The backlog is in order, so a batch never has to wait for an earlier one.
        posted = Batch(scoped(batch.sender, self._peer.name), batch.number, 0, items)
        actors = ActorStore(self._store, settings.store.idempotency_ttl_s)
        return partial(actors.post_queued, service, posted, is_ordered=True), False

    def restrict_message(self, service: str, message: ActorMessage, age_s: float = 0.0) -> ActorMessage:
        """Check a message for an actor. Return a copy with the site's name, and without the fields of other senders."""
        site = self._peer.name
        address = message.address
        clock = self._store.clock
        if not (address.startswith(f"{service}/") and address.count("/") >= 2 and address.isprintable()):
            raise WireError(f"{address!r} is not the address of an actor of service {service}")
        if max(len(message.id), len(message.idempotency_key or "")) > MAX_ID or has_references(message.args):
            raise WireError("the message has a payload, or its ID or its idempotency key is too long")
        check_size(f"the message {message.method} for actor {address}", len(message.args), MAX_MESSAGE_BYTES)
        sent_ms = ActorClock(clock.now, lambda: clock.offset).to_ms(clock.now()) - round(max(0, age_s) * 1000)
        key = message.idempotency_key and f"{message.idempotency_key}@{site}"
        cleared: dict[str, Any] = dict.fromkeys(("reply_to", "due_ms", "holder"))
        return replace(
            message, id=scoped(message.id, site), idempotency_key=key, sent_ms=max(0, sent_ms), site=site, **cleared
        )

    # -- events

    async def _forward_events(self, items: Sequence[Item], errors: dict[int, FogError]) -> int:
        """Publish the events for which their queues have space. Return how many were added to full queues instead."""
        with suppress(StoreError):
            self._subscriptions = [each.split(" ") for each in sorted(await self._store.members(SUBSCRIPTIONS))]
        room = dict[str, tuple[int, bool]]()
        displaced = 0
        reserved = 0

        async def read(item: Item, body: bytes) -> Step:
            nonlocal displaced, reserved
            event = await self._read_event(item, body)
            queues = [it[-1] for it in self._subscriptions if topic_matches(it[0], event.event_type)]
            displaced += any([await self._take_room(queue, room) for queue in queues])
            message = Message(encode(event), type="event", correlation_id=event.correlation_id)
            reserved = reserved + 1
            self._center.unconfirmed_events = self._center.unconfirmed_events + 1
            return partial(self._center.bus.publish, EVENTS, event.event_type, message, mandatory=False), True

        try:
            await self._submit(items, read, errors)
        finally:
            self._center.unconfirmed_events -= reserved
        if not displaced and len(errors) < len(items):
            self._paused_at = math.inf
        return displaced

    async def _read_event(self, item: Item, body: bytes) -> EventMessage:
        event = decode(body, EventMessage, item.content_type)
        peer = self._peer
        if not fits_property(event.event_type) or len(event.event_id) > MAX_ID:
            raise WireError("the event's type or ID is too long")
        if not any(topic_matches(each, event.event_type) for each in peer.enrollment.publishes):
            raise peer.refusal(
                f"publish {event.event_type}", "--publishes", peer.enrollment.publishes, event.event_type
            )
        event.event_id = scoped(event.event_id, peer.name)
        event.site = peer.name
        event.attempt = 1
        _shift(event, item, "timestamp")
        if has_references(event.data):
            peer.require_payloads(bytes(event.data))
            await self._center.payloads.store_references(event.data, Holder(f"event {event.event_id}", "event"))
        return event

    async def _take_room(self, queue: str, room: dict[str, tuple[int, bool]]) -> bool:
        """Reserve space for an event, and return whether it displaces another. Raises `QueueFull` if it must wait."""
        center = self._center
        deadline = loop_time() + ROOM_WAIT_S
        while queue not in room:
            try:
                info = await center.bus.inspect(queue)
            except (QueueMissing, AccessRefused):
                room[queue] = sys.maxsize, False
                break
            free = center.settings.events.max_length - info.ready - center.unconfirmed_events
            must_wait = info.consumers > 0 and loop_time() < self._paused_at + PAUSE_S
            if free > 0 or not must_wait or loop_time() >= deadline:
                room[queue] = free, must_wait
            else:
                await anyio.sleep(ROOM_POLL_S)
        free, must_wait = room[queue]
        if free <= 0 and must_wait:
            self._paused_at = min(self._paused_at, loop_time())
            raise QueueFull(f"the central queue {queue} is full, because its handler is slow")
        room[queue] = free - 1, must_wait
        return free <= 0


async def _skip() -> None:
    pass


def _shift(message: TaskMessage | EventMessage, item: Item, *names: str) -> None:
    for name in names if item.shift_s else ():
        setattr(message, name, (at := getattr(message, name)) and at + timedelta(seconds=item.shift_s))


def _level(task: TaskMessage) -> int | None:
    return None if task.level is None else min(task.level, 31)


def _is_consistent(nodes: list[FlowNode]) -> bool:
    """Return whether the nodes are numbered consecutively and form an acyclic graph, as the store's scripts assume."""
    steps = sum(node.number > START for node in nodes)
    graph = TopologicalSorter[int]()
    numbers = set(range(steps - len(nodes), steps + 1))
    if {node.number for node in nodes} != numbers - {START} or sum(abs(node.members) for node in nodes) > len(nodes):
        return False
    gathers = {f"{node.number}:{position}": node.number for node in nodes for position in range(node.members)}
    handlers = {node.number for node in nodes if node.handles} | {0}
    for node in nodes:
        slots = {node.slot, node.error_slot, node.skip_slot} - {"", END}
        if node.after not in numbers or node.handler not in handlers or not slots <= gathers.keys():
            return False
        graph.add(node.number, node.after)
        for successor in {node.handler, *map(gathers.__getitem__, slots)} - {0}:
            graph.add(successor, node.number)
    with suppress(CycleError):
        graph.prepare()
        return True
    return False
