"""Check the messages from a site's backlog, and submit them at the center."""

import asyncio
import math
import sys
from collections.abc import AsyncGenerator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager, suppress
from datetime import datetime, timedelta
from functools import partial
from graphlib import CycleError, TopologicalSorter
from typing import Final, NamedTuple

import anyio
from msgspec import Raw, json
from msgspec.structs import replace

from fogactors.bus.base import Message, fits_property
from fogactors.edge.gateway.allowlist import copy_allowed
from fogactors.edge.gateway.peer import CONCURRENCY, SitePeer
from fogactors.edge.protocol import (
    EVENT_QUEUE,
    MAX_PART_BYTES,
    NORMAL_RANK,
    Forward,
    Forwarded,
    Item,
    OfferRequest,
    Quote,
    is_permanent,
    priority_queues,
    rank_of,
    service_of,
)
from fogactors.embedded.broker.shovel import attempt_all
from fogactors.errors import AccessRefused, FogError, MessageTooLarge, QueueFull, QueueMissing, StoreError, WireError
from fogactors.features.actors.fallback import batch_item
from fogactors.features.actors.files import message_holder
from fogactors.features.actors.store import ActorStore, Batch
from fogactors.features.actors.timers import ActorClock
from fogactors.features.actors.turn import MAX_MESSAGE_BYTES, check_size
from fogactors.features.client import CLIENT_HOOKS
from fogactors.features.flows.define import Outlined
from fogactors.features.flows.model import END, START, FlowNode
from fogactors.features.flows.submit import FlowSubmitter
from fogactors.features.limits.waiting import WaitingStore
from fogactors.features.messaging.groups import removal_command
from fogactors.payloads.index import Holder, event_holder
from fogactors.payloads.references import find_references, has_references
from fogactors.payloads.values import inflate
from fogactors.runtime.connect import tiers_of
from fogactors.store.results import duplicate_result
from fogactors.store.sites import SUBSCRIPTIONS
from fogactors.tasks.client.tracker import record_due_time
from fogactors.tasks.define.placement import Placement
from fogactors.tasks.define.routes import placement_of
from fogactors.tasks.run.interception import relayed
from fogactors.util.clock import loop_time
from fogactors.wire.calls import BAD_VALUE
from fogactors.wire.codec import decode, encode
from fogactors.wire.ids import FLOW, is_custom, scoped
from fogactors.wire.messages import ActorBatch, ActorMessage, EventMessage, TaskMessage
from fogactors.wire.operations import Blob
from fogactors.wire.patterns import topic_matches
from fogactors.wire.topology import EVENTS, EVENTS_HEADROOM, TASK_QUEUES, WORK_PREFIX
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
MAX_LEVEL: Final = 31
MAX_EXTRA_BLOB_BYTES: Final = 8 * MAX_PART_BYTES
"""The maximum total size of the blobs in a batch, excluding its first message."""


class _SubmitStep(NamedTuple):
    """A function that submits a checked message, and whether it may run concurrently with its neighbors."""

    submit: Callable[[], Awaitable[object]]
    is_concurrent: bool


class SiteSubmissions:
    """The part of a session that handles `Forward` requests."""

    def __init__(self, peer: SitePeer) -> None:
        self._peer = peer
        self._center = peer.center
        self._store = peer.center.store
        self._in_progress: dict[asyncio.Event, str] = {}
        """The queue of each unfinished batch, by the event that is set when the batch finishes."""
        self._confirmed: dict[str, int] = {}
        """The number of the last batch that was accepted completely, by queue."""
        self._subscriptions: list[list[str]] = []
        self._paused_at = math.inf
        self._site_batches = asyncio.Semaphore(CONCURRENCY // 4)
        """The site's share of the gateway's concurrent batches."""
        self._labels = {""}
        self._holders: dict[object, tuple[str, datetime]] = {}
        """The task that holds each recent unique key, and the time at which the site sent that task."""

    async def forward(self, request: Forward) -> Forwarded:
        """Submit a batch in order. After an error that is not permanent, reject the remaining messages too."""
        blobs = [item.body for item in request.items[1:] if isinstance(item.body, Blob)]
        if sum(blob.size for blob in blobs) > MAX_EXTRA_BLOB_BYTES:
            raise MessageTooLarge("a batch may contain only one large message")

        queue = request.queue
        service = actor_service(queue)
        errors: dict[int, FogError] = {}
        displaced = 0
        async with self._in_order(queue):
            if request.after not in (0, self._confirmed.pop(queue, 0)):
                raise FogError("an earlier batch was not accepted")
            if queue == EVENT_QUEUE:
                displaced = await self._forward_events(request.items, errors)
            elif service is not None:
                self._peer.require(service, is_exact=True)
                await self._submit(request.items, partial(self._read_tells, service), errors)
            else:
                await self._prepare_queue(queue)
                await self._submit(request.items, partial(self._read_task, queue), errors)
            if all(map(is_permanent, errors.values())) and len(self._confirmed) < MAX_QUEUES:
                self._confirmed[queue] = request.number
        return Forwarded(_describe_errors(errors), displaced)

    @asynccontextmanager
    async def _in_order(self, queue: str) -> AsyncGenerator[None]:
        """Wait for the earlier batches that come from the same queue or have a higher priority."""
        earlier = [
            event
            for event, earlier_queue in self._in_progress.items()
            if earlier_queue == queue or rank_of(earlier_queue) < rank_of(queue)
        ]
        finished = asyncio.Event()
        self._in_progress[finished] = queue
        try:
            for event in earlier:
                await event.wait()
            yield
        finally:
            del self._in_progress[finished]
            finished.set()

    async def _submit(
        self, items: Sequence[Item], read: Callable[[Item, bytes], Awaitable[_SubmitStep]], errors: dict[int, FogError]
    ) -> None:
        steps: dict[int, Callable[[], Awaitable[object]]] = {}

        async def flush() -> None:
            results = await attempt_all(lambda step: step(), steps.values())
            errors.update((index, error) for index, error in zip(steps, results, strict=True) if error)
            steps.clear()

        async with self._site_batches, self._center.batches:
            blocker = None
            for index, item in enumerate(items):
                try:
                    if blocker is not None:
                        raise blocker
                    step = await read(item, self._peer.unpack(item.body))
                except FogError as error:
                    errors[index] = error
                    if not is_permanent(error):
                        blocker = error
                    continue
                except (OverflowError, *BAD_VALUE) as error:
                    errors[index] = WireError(f"the message is invalid: {error}")
                    continue
                if step.is_concurrent:
                    steps[index] = step.submit
                    continue
                await flush()
                steps[index] = step.submit
                await flush()
                blocker = next((error for error in errors.values() if not is_permanent(error)), None)
            await flush()

    # -- tasks and flows

    async def _prepare_queue(self, queue: str) -> None:
        name = queue.removeprefix(WORK_PREFIX) if queue.startswith(WORK_PREFIX) else ""
        self._peer.require(name)
        placed = placement_of(queue, tiers_of(self._center.settings).names)
        if placed is None:
            return
        service, placement = placed
        try:
            self._check_label(placement.label)
        except WireError:
            return  # Each task is rejected separately, so that it becomes a dead letter at the site.
        await self._center.submitter(service).components.prepare(str(placement))

    async def _read_task(self, queue: str, item: Item, body: bytes, offload_ticket: str | None = None) -> _SubmitStep:
        task = decode(body, TaskMessage, item.content_type)
        clock = self._store.clock
        label = queue.partition("@")[2].partition(".")[0]
        self._check_label(label)
        if len(task.id) > MAX_ID or task.id.partition(FLOW)[2]:
            raise WireError("the task's ID is too long, or belongs to a step of a flow in the site's store")

        is_reused = task.may_be_duplicate and is_custom(task.id) and not item.is_resent
        task = self._restrict(task)
        task.id = scoped(task.id, self._peer.name)
        task.origin = queue
        task.offload_ticket = offload_ticket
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
                return _SubmitStep(_skip, is_concurrent=True)
        if is_reused:
            await self._store.reuse_id(task.id)

        self._peer.require_payloads(bytes(task.args))
        if task.id.endswith(FLOW):
            flow = self._read_flow(task, rank_of(queue))
            service = priority_queues(queue)[NORMAL_RANK].removeprefix(WORK_PREFIX)
            return _SubmitStep(partial(self._submit_flow, service, task, flow), is_concurrent=False)
        if has_references(task.args):
            holder = Holder(task.id, generation=task.generation, delay_s=task.wait_s or 0.0)
            await self._center.payloads.store_references(task.args, holder)
        if task.unique_until is None:
            return _SubmitStep(partial(self._publish_task, task), is_concurrent=True)
        return _SubmitStep(partial(self._publish_unique, task, item), is_concurrent=False)

    def _restrict(self, untrusted: TaskMessage) -> TaskMessage:
        """Return a copy of a task that cannot affect other tasks, and that has the site's name."""
        site = self._peer.name
        task = copy_allowed(untrusted, site=site)
        settings = self._center.settings
        if task.unique_until in (None, "window"):  # The site has already claimed such a key.
            task.idempotency_key = None
            task.unique_until = None
        task.idempotency_key = _scoped_key(task.idempotency_key, site)
        task.revocations = tuple(scoped(revocation[:MAX_ID], site) for revocation in task.revocations)
        # A result must last until the gateway notices that the site is offline, and holds the result.
        if (task.result_ttl or settings.store.result_ttl_s) < 2 * self._peer.ttl_s:
            task.result_ttl = 2 * self._peer.ttl_s
        return task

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
        if task.wait_s:
            await record_due_time(self._store, task.id, self._store.clock.now(), task.wait_s)

    async def _publish_unique(self, task: TaskMessage, item: Item) -> None:
        """Publish a task unless its key is held, or was held by a task that was in the backlog at the same time."""
        settings = self._center.settings
        queue = (task.origin or "").removeprefix(WORK_PREFIX)
        scope = queue.removesuffix(f".{task.priority}").removesuffix(f".{task.tier}")
        ttl_s = settings.store.idempotency_ttl_s
        keys = CLIENT_HOOKS.keys(self._store, ttl_s, scope, settings.timings)

        key = (scope, task.name, task.idempotency_key)
        holder, left_at = self._holders.get(key, ("", None))
        if left_at is None or task.created > left_at or holder == task.id:
            holder = await keys.publish(replace(task), self._publish_task)
            if holder == task.id and not item.is_resent:
                self._holders[key] = holder, task.created + timedelta(seconds=item.age_s)
            if len(self._holders) > MAX_HOLDERS:
                del self._holders[next(iter(self._holders))]
        if holder != task.id:
            await self._store.record(duplicate_result(task, holder, self._store.clock.now()), ttl_s=ttl_s)

    def _read_flow(self, task: TaskMessage, rank: int) -> Outlined:
        arguments = json.decode(inflate(task.args), type=dict[str, list[Raw]])
        nodes = [decode(bytes(raw_node), FlowNode) for raw_node in arguments["nodes"]]
        self._peer.bulk.charge(rank, self._peer.cost_s(len(nodes)))
        if not _is_consistent(nodes):
            raise WireError("the nodes of the flow are inconsistent")
        for index, node in enumerate(nodes):
            body = b"null"
            if node.name:
                step = decode(bytes(node.task), TaskMessage)
                self._check_label(Placement.parse(step.tier).label)
                step.unique_until = None
                step.submission = None
                body = encode(self._restrict(step))
            nodes[index] = replace(node, parent=0, queue="", task=Raw(body))
        return Outlined(task.name, nodes)

    async def _submit_flow(self, service: str, task: TaskMessage, flow: Outlined) -> None:
        self._peer.require(service, is_exact=True)
        if await self._store.result(task.id) is not None:  # The flow has already finished, or was cancelled.
            return
        submitter = self._center.submitter(service)
        with relayed((task.headers, task.traceparent)):
            submission = FlowSubmitter(submitter).submission(flow, task.id)
        submission.load()
        for batch in submission.batches():  # `Submission.run` would fail the flow after an error.
            await submission.add(batch)
        await submitter.write_history()

    # -- offloaded tasks

    async def offer(self, request: OfferRequest) -> Quote:
        """Submit a task unless its queue is too long. If this raises an error, the task may have been submitted."""
        if request.item is None:
            await self._prepare_queue(request.queue)
            return await self._quote(request)
        async with self._site_batches, self._center.batches:
            return await self._offer(request, request.item)

    async def _offer(self, request: OfferRequest, item: Item) -> Quote:
        center = self._center
        queue = request.queue
        service = service_of(queue)
        try:
            await self._prepare_queue(queue)
            body = self._peer.unpack(item.body)
            task = decode(body, TaskMessage, item.content_type)
            task_id = scoped(task.id, self._peer.name)
            if FLOW in task_id:
                raise WireError("a flow cannot be offloaded")
            if not item.is_resent and is_custom(task.id) and await self._store.result(task_id):
                return Quote(refusal="the center had the result of an earlier task with its ID")
            if not item.is_resent and await center.lacks_task(service, task.name):
                return Quote(refusal="the center's workers had no task with its name")
            step = await self._read_task(queue, item, body, self._peer.offload_ticket)
        except (FogError, OverflowError, *BAD_VALUE) as error:
            if item.is_resent:
                raise
            return Quote(refusal=f"the center rejected it: {error}")

        if item.is_resent:  # An earlier offer may have been accepted.
            await step.submit()
            return Quote(is_accepted=True)
        async with center.offers.setdefault(queue, asyncio.Lock()):
            quote = await self._quote(request)
            now = self._store.clock.now()
            if not quote.refusal and quote.queued <= request.max_queued:
                await step.submit()
                return Quote(quote.queued, is_accepted=True, unix_time=now.timestamp())
        if has_references(body):
            await center.payloads.release(task_id)
        return quote

    async def _quote(self, request: OfferRequest) -> Quote:
        queue = request.queue
        queues = priority_queues(queue)[: rank_of(queue) + 1]
        try:
            infos = [await self._center.bus.inspect(name) for name in queues]
        except QueueMissing:
            infos = []
        queued = sum(info.ready for info in infos)
        if request.limit_key.startswith(f"{service_of(queue)} "):
            with suppress(StoreError):
                queued += await WaitingStore(self._store).count(request.limit_key)
        if not any(info.consumers for info in infos):
            return Quote(queued, refusal="the center had no worker for it")
        return Quote(queued)

    # -- messages for durable actors

    async def _read_tells(self, service: str, item: Item, body: bytes) -> _SubmitStep:
        batch = decode(body, ActorBatch)
        settings = self._center.settings
        messages = json.decode(batch.messages, type=list[ActorMessage])
        self._peer.bulk.charge(NORMAL_RANK, self._peer.cost_s(len(messages[1:])))  # The first is already charged.
        messages = [self.restrict_message(service, message, item.age_s) for message in messages]
        for message in messages:
            await self.store_files(message)
        items = [batch_item(message, json.encode(message)) for message in messages]
        # The backlog is in order, so a batch never has to wait for an earlier one.
        posted = Batch(scoped(batch.sender, self._peer.name), batch.number, 0, items)
        actors = ActorStore(self._store, settings.store.idempotency_ttl_s)
        return _SubmitStep(partial(actors.post_queued, service, posted, is_ordered=True), is_concurrent=False)

    async def store_files(self, message: ActorMessage) -> None:
        """Store the files that the site has uploaded for a message from `restrict_message`."""
        if any(reference.kind != "file" for reference in find_references(message.args)):
            raise WireError("the only payloads that a message for an actor can have are files")
        self._peer.require_payloads(bytes(message.args))
        await self._center.payloads.store_references(message.args, message_holder(message))

    def restrict_message(self, service: str, message: ActorMessage, age_s: float = 0.0) -> ActorMessage:
        """Check a message for an actor. Return a copy with the site's name, and without the fields of other senders."""
        site = self._peer.name
        address = message.address
        clock = self._store.clock
        if not (address.startswith(f"{service}/") and address.count("/") >= 2 and address.isprintable()):
            raise WireError(f"{address!r} is not the address of an actor of service {service}")
        if max(len(message.id), len(message.idempotency_key or "")) > MAX_ID:
            raise WireError("the message's ID or its idempotency key is too long")
        check_size(f"the message {message.method} for actor {address}", len(message.args), MAX_MESSAGE_BYTES)

        now_ms = ActorClock(clock.now, lambda: clock.offset).to_ms(clock.now())
        age_ms = round(max(0, age_s) * 1000)
        return copy_allowed(
            message,
            id=scoped(message.id, site),
            idempotency_key=_scoped_key(message.idempotency_key, site),
            sent_ms=max(0, now_ms - age_ms),
            site=site,
        )

    # -- events

    async def _forward_events(self, items: Sequence[Item], errors: dict[int, FogError]) -> int:
        """Publish the events for which their queues have space. Return how many made a queue drop another."""
        with suppress(StoreError):
            members = await self._store.members(SUBSCRIPTIONS)
            self._subscriptions = [member.split(" ") for member in sorted(members)]
        room: dict[str, tuple[int, bool]] = {}
        displaced = 0
        reserved = 0

        async def read(item: Item, body: bytes) -> _SubmitStep:
            nonlocal displaced, reserved
            event = await self._read_event(item, body)
            queues = [fields[-1] for fields in self._subscriptions if topic_matches(fields[0], event.event_type)]
            displacements = [await self._take_room(queue, room) for queue in queues]
            if any(displacements):
                displaced += 1
            message = Message(encode(event), type="event", correlation_id=event.correlation_id)
            reserved += 1
            self._center.unconfirmed_events += 1
            publish = partial(self._center.bus.publish, EVENTS, event.event_type, message, mandatory=False)
            return _SubmitStep(publish, is_concurrent=True)

        try:
            await self._submit(items, read, errors)
        finally:
            self._center.unconfirmed_events -= reserved
        if not displaced and len(errors) < len(items):
            self._paused_at = math.inf
        return displaced if self._drops_events else 0

    @property
    def _drops_events(self) -> bool:
        return self._center.settings.events.overflow == "drop-head"

    async def _read_event(self, item: Item, body: bytes) -> EventMessage:
        event = decode(body, EventMessage, item.content_type)
        peer = self._peer
        if not fits_property(event.event_type) or len(event.event_id) > MAX_ID:
            raise WireError("the event's type or ID is too long")
        patterns = peer.enrollment.publishes
        if not any(topic_matches(pattern, event.event_type) for pattern in patterns):
            # All events share one queue at the site, so this one must become a dead letter instead of pausing it.
            text = peer.describe_missing_grant(f"publish {event.event_type}", "--publishes", patterns, event.event_type)
            raise WireError(text)

        event = copy_allowed(event, event_id=scoped(event.event_id, peer.name), site=peer.name)
        _shift(event, item, "timestamp")
        peer.require_payloads(bytes(event.data))
        if has_references(event.data):
            await self._center.payloads.store_references(event.data, event_holder(event.event_id))
        return event

    async def _take_room(self, queue: str, room: dict[str, tuple[int, bool]]) -> bool:
        """Reserve space for an event, and return whether it overflows the queue. Raises `QueueFull` if it must wait."""
        center = self._center
        deadline = loop_time() + ROOM_WAIT_S
        while queue not in room:
            try:
                info = await center.bus.inspect(queue)
            except QueueMissing, AccessRefused:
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
        # Stop before the broker rejects the event, because each retry would reach the other groups again.
        if -free >= EVENTS_HEADROOM // 2 and not self._drops_events:
            advice = f"start its subscribers, or run `{removal_command(queue)}`"
            raise QueueFull(f"the central queue {queue} is full; {advice}")
        room[queue] = free - 1, must_wait
        return free <= 0


async def _skip() -> None:
    pass


def _describe_errors(errors: dict[int, FogError]) -> dict[int, tuple[str, str]]:
    """Return the class name and the message of each error. One is enough for all the messages that will be retried."""
    descriptions = {index: (type(error).__name__, str(error)) for index, error in errors.items()}
    retried = sorted(index for index, error in errors.items() if not is_permanent(error))
    for index in retried[1:]:
        descriptions[index] = ("", "")
    return descriptions


def _scoped_key(key: str | None, site: str) -> str | None:
    """Add the site's name to an idempotency key, if there is one."""
    return f"{key}@{site}" if key else key


def _shift(message: TaskMessage | EventMessage, item: Item, *names: str) -> None:
    """Convert the named times of a message to the center's clock."""
    if not item.shift_s:
        return
    for name in names:
        site_time = getattr(message, name)
        if site_time is not None:
            setattr(message, name, site_time + timedelta(seconds=item.shift_s))


def _level(task: TaskMessage) -> int | None:
    return None if task.level is None else min(task.level, MAX_LEVEL)


def _is_consistent(nodes: list[FlowNode]) -> bool:
    """Return whether the nodes are numbered consecutively and form an acyclic graph, as the store's scripts assume."""
    steps = sum(node.number > START for node in nodes)
    numbers = set(range(steps - len(nodes), steps + 1))
    if {node.number for node in nodes} != numbers - {START}:
        return False
    if sum(abs(node.members) for node in nodes) > len(nodes):
        return False

    gathers = {f"{node.number}:{position}": node.number for node in nodes for position in range(node.members)}
    handlers = {node.number for node in nodes if node.handles} | {0}
    graph: TopologicalSorter[int] = TopologicalSorter()
    for node in nodes:
        slots = {node.slot, node.error_slot, node.skip_slot} - {"", END}
        if node.after not in numbers or node.handler not in handlers or not slots <= gathers.keys():
            return False
        graph.add(node.number, node.after)
        successors = {node.handler, *(gathers[slot] for slot in slots)} - {0}
        for successor in successors:
            graph.add(successor, node.number)

    try:
        graph.prepare()
    except CycleError:
        return False
    return True
