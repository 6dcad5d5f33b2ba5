"""Deliver central tasks, cancellations and results to a site, and record the outcomes that it reports."""

from __future__ import annotations

import asyncio
import math
from contextlib import suppress
from datetime import timedelta
from functools import partial
from typing import Final, NamedTuple

import anyio
from msgspec import Raw
from msgspec.structs import replace

from fogactors.bus.base import Consumer, Delivery
from fogactors.bus.consuming import close_all
from fogactors.edge.gateway.peer import SitePeer
from fogactors.edge.protocol import MAX_WATCHED, POLL_S, Mail, OutcomeRequest, Parcel, Poll, SiteCommand, Ticket
from fogactors.edge.results import final_result, store_value, undeliverable
from fogactors.errors import (
    AccessRefused,
    BusError,
    FogError,
    QueueMissing,
    ResultExpired,
    StoreError,
    TaskResultError,
    WireError,
)
from fogactors.features.flows.advance import Advancer
from fogactors.features.flows.hooks import TURNS
from fogactors.features.flows.results import read_value
from fogactors.features.flows.store import FlowStore
from fogactors.features.flows.submit import FlowSubmitter
from fogactors.runtime.connect import routes_of
from fogactors.store import placements_key
from fogactors.store.budget import Backpressure
from fogactors.tasks.deadletter import from_task, publish_dead_letter
from fogactors.tasks.executor.admission import early_by, now_of
from fogactors.tasks.payloads.retries import PERMANENT
from fogactors.tasks.placement import Placement
from fogactors.util.clock import loop_time
from fogactors.wire.calls import BAD_VALUE, error_info, from_json, to_json
from fogactors.wire.codec import decode, encode
from fogactors.wire.ids import FLOW, flow_of, node_of, scoped
from fogactors.wire.messages import TaskMessage, TaskResult
from fogactors.wire.topology import DLX

PREFETCH: Final = 16
MAIL_ITEMS: Final = 16
"""The maximum number of commands, and of results, in one reply. This bounds the delay of urgent traffic."""
MIN_CHECK_S: Final = 0.01
MAX_CHECK_S: Final = 1.0
"""The range of intervals at which a poll checks for results, in seconds. The interval grows while idle."""
QUEUES_S: Final = 30.0
"""The interval at which a poll checks for new queues, in case it has missed their announcement, in seconds."""


class _Held(NamedTuple):
    """A delivery that the site has not saved yet."""

    key: str
    service: str
    delivery: Delivery
    task: TaskMessage
    since: float


class Deliveries:
    """The part of a session that handles `Poll` and `OutcomeRequest` requests.

    Attributes:
        awaited: The site's ID of each task whose result it is waiting for, by central ID.
    """

    def __init__(self, peer: SitePeer) -> None:
        self.awaited: dict[str, str] = {}
        self._peer, self._center, self._store = peer, peer.center, peer.center.store
        self._unchecked: set[str] = set()
        """The awaited tasks whose results may have expired."""
        self._tickets: dict[str, Ticket] = {}
        self._latest: Poll | None = None
        self._lock = asyncio.Lock()
        self._changed = asyncio.Event()
        self._consumers: dict[str, Consumer] = {}
        self._services: list[str] = []
        self._searched_at = -math.inf
        self._held: list[_Held] = []
        self._invalid: list[Delivery] = []

    def search_queues(self) -> None:
        """Trigger a check for new queues in the current poll."""
        self._searched_at = -math.inf
        self._changed.set()

    async def poll(self, request: Poll) -> Mail:
        """Wait until there is something to deliver, the site has sent another poll, or `POLL_S` has elapsed."""
        previous = self._latest
        self._latest = request
        self._changed.set()
        if request.number == 0:
            self.awaited, self._unchecked, self._tickets = {}, set(), {}
        elif previous is None or previous.number != request.number - 1:
            self._latest = None
            raise FogError("the gateway has missed an earlier poll")
        added = {scoped(each, self._peer.name): each for each in request.results[: MAX_WATCHED - len(self.awaited)]}
        self.awaited |= added
        self._unchecked.update(added)
        self._tickets |= {each.task_id: each for each in request.tickets if self._peer.is_signed(each)}
        started = loop_time()
        mail = Mail()
        async with self._lock:
            for held in [each for each in self._held if each.key in request.saved]:
                await self._acknowledge(held)
            while self._latest is request and mail == Mail() and (elapsed_s := loop_time() - started) < POLL_S:
                self._changed.clear()
                await self._consume([each for each in request.services if each in self._peer.enrollment.runs])
                mail = Mail(await self._commands(request.receiving), await self._results(), await self._cancelled())
                wait_s = min(max(elapsed_s / 4, MIN_CHECK_S), MAX_CHECK_S) if self.awaited else MAX_CHECK_S
                if mail == Mail():
                    with anyio.move_on_after(wait_s):
                        await self._changed.wait()
        return mail

    async def stop(self) -> None:
        """Stop the current poll, and requeue the unsaved tasks."""
        self._latest = None
        self._changed.set()
        async with self._lock:
            await self._release()

    async def record(self, request: OutcomeRequest) -> None:
        """Record the outcome of a task, if it was sent to this site."""
        if not self._peer.is_signed(ticket := request.ticket):
            return  # The site may have been removed and added again, so an error would make it retry forever.
        reported = decode(self._peer.unpack(request.result), TaskResult)
        now = self._store.clock.now()
        run = reported.finished - reported.started if reported.started else None
        result = TaskResult(
            task_id=ticket.task_id,
            name=ticket.name,
            state=reported.state,
            generation=ticket.generation,
            skipped=reported.skipped,
            value=reported.value,
            note=reported.note and reported.note[:1000],
            error=reported.error,
            attempts=reported.attempts,
            worker=f"{self._peer.name}/site",
            started=None if run is None else now - min(max(run, timedelta()), timedelta(days=365)),
            finished=now,
            result_ttl=ticket.result_ttl,
        )
        self._peer.require_payloads(bytes(result.value or b""))
        await store_value(self._center.payloads, result, self._center.settings.bus.max_body_bytes)
        self._tickets.pop(ticket.task_id, None)
        await self._record(result)

    async def _record(self, result: TaskResult) -> None:
        try:
            await self._store.record(result, ttl_s=self._center.settings.store.result_ttl_s, can_wait=True)
        except Backpressure:
            raise FogError("the central store is low on memory") from None
        if (node := node_of(result.task_id)) is not None:
            await self._advancer.advance(node[0], has_step=True)

    @property
    def _advancer(self) -> Advancer:
        return FlowSubmitter(self._center.submitter("")).advancer

    # -- results and cancellations

    async def _results(self) -> dict[str, Parcel | None]:
        flows = [each for each in self._unchecked if each.endswith(FLOW)]  # Only a lookup reveals that a flow was lost.
        candidates = await self._store.finished(list(self.awaited)) + await self._store.expired(sorted(self._unchecked))
        self._unchecked = set(candidates)
        results = dict[str, Parcel | None]()
        for task_id in dict.fromkeys(candidates + sorted(flows)):
            if (local_id := self.awaited.get(task_id)) is None or len(results) >= MAIL_ITEMS:
                continue
            try:
                if (result := await final_result(self._store, self._center.tracker, task_id)) is None:
                    continue
                if (parcel := await self._pack_result(replace(result, task_id=local_id, result_ttl=None))) is None:
                    continue
                results[local_id] = parcel
            except (ResultExpired, WireError):
                results[local_id] = None
            self._peer.remember(task_id)  # The reply may be lost.
        for local_id in results:
            self.awaited.pop(scoped(local_id, self._peer.name), None)
        return results

    async def _pack_result(self, result: TaskResult) -> Parcel | None:
        try:
            return await self._try_pack(encode(result))
        except PERMANENT as error:
            return encode(undeliverable(result.task_id, error, result.finished))

    async def _try_pack(self, body: bytes) -> Parcel | None:
        """Call `SitePeer.pack`. Return `None` during a payload store outage, which must not delay other messages."""
        with suppress(StoreError):
            return await self._peer.pack(body)
        return None

    async def _cancelled(self) -> list[str]:
        owners = {task_id: (node_of(task_id) or (task_id,))[0] for task_id in self._tickets}
        results = await self._store.results(sorted({*owners, *owners.values()})) if owners else []
        cancelled = {each.task_id: each.generation for each in results if each.state == "cancelled"}
        found = [
            task_id
            for task_id, ticket in self._tickets.items()
            if cancelled.get(task_id, -1) >= ticket.generation or owners.get(task_id) in cancelled.keys() - {task_id}
        ]
        for task_id in found:
            del self._tickets[task_id]
        return found

    # -- commands

    async def _consume(self, services: list[str]) -> None:
        """Consume the queues of the tasks that are addressed to this site."""
        settings = self._center.settings
        now = loop_time()
        # A download can take longer than the broker's consumer timeout. It continues after the requeue.
        if services != self._services or (
            self._held and now > self._held[0].since + settings.bus.consumer_timeout_s / 2
        ):
            await self._release()
        while self._invalid:
            await self._invalid.pop().reject()  # The broker dead-letters it.
        if now < self._searched_at + QUEUES_S:
            return
        is_first = not self._services
        self._searched_at = now
        self._services = services
        for service in services:
            routes = routes_of(settings, service)
            # Also try the tiers, in case the store has lost its list.
            placements = {str(Placement(tier, self._peer.name)) for tier in routes.tiers if is_first}
            placements |= await self._store.members(placements_key(service))
            for placement in sorted(each for each in placements if Placement.parse(each).label == self._peer.name):
                with suppress(QueueMissing):
                    for queue in routes.queues_of(placement):
                        await self._subscribe(service, queue)

    async def _subscribe(self, service: str, queue: str) -> None:
        def on_delivery(delivery: Delivery) -> None:
            try:
                task = decode(delivery.body, TaskMessage, delivery.content_type)
                self._held.append(_Held(f"{task.generation}:{task.id}", service, delivery, task, loop_time()))
            except WireError:
                self._invalid.append(delivery)
            self._changed.set()

        def on_lost(_: str) -> None:
            self._consumers.pop(queue, None)
            self._held = [each for each in self._held if each.delivery.queue != queue]

        if queue not in self._consumers:
            self._consumers[queue] = await self._center.bus.consume(
                queue, on_delivery, prefetch=PREFETCH, on_lost=on_lost
            )

    async def _release(self) -> None:
        consumers = self._consumers
        self._consumers = {}
        self._services = []
        self._searched_at = -math.inf
        with suppress(BusError):
            for consumer in consumers.values():
                await consumer.cancel()
        held = self._held
        self._held = []
        with suppress(BusError):
            for each in held:
                await each.delivery.release()  # Closing the channel would count as a failed delivery.
        await close_all(consumers.values())

    async def _commands(self, receiving: list[str]) -> list[SiteCommand]:
        commands = dict[str, SiteCommand]()
        order = ("high", "normal", "low")
        paused: set[str] = set()  # The commands of one queue must stay in order.
        for held in sorted(self._held, key=lambda each: order.index(each.task.priority)):
            if held.key in receiving or held.key in commands or len(commands) >= MAIL_ITEMS:
                continue
            if held.delivery.queue in paused:
                continue
            task = held.task
            clock = self._store.clock
            try:
                prepared = await self._prepare(held)
                if prepared is not None:
                    now = now_of(task, clock.now(), clock)
                    parcel = await self._try_pack(encode(prepared))
                    if parcel is None:
                        paused.add(held.delivery.queue)
                        continue
                    ticket = self._peer.sign(task)
                    queue = held.delivery.queue
                    commands[held.key] = SiteCommand(held.key, held.service, queue, ticket, parcel, now.timestamp())
                    continue
            except (TaskResultError, *PERMANENT, *BAD_VALUE) as error:
                await self._dead_letter(held, error)
            await self._acknowledge(held)
        return list(commands.values())

    async def _dead_letter(self, held: _Held, error: Exception) -> None:
        """Fail a task whose arguments can never be sent to the site."""
        info = error_info(error)
        dead_letter = from_task(held.task, held.delivery, "bad_arguments", info, attempts=0, at=self._store.clock.now())
        timeout_s = self._center.settings.bus.publish_timeout_s
        await publish_dead_letter(self._center.bus, DLX, dead_letter, timeout=timeout_s)
        await self._record(replace(self._result_of(held.task), state="failed", error=info))

    async def _prepare(self, held: _Held) -> TaskMessage | None:
        """Return a task prepared for the site to run, or `None` if it has finished or was cancelled."""
        task = replace(held.task)
        store = self._store
        flows = FlowStore(self._store)
        if (result := await store.result(task.id)) is not None and result.generation >= task.generation:
            return None
        if held.delivery.redelivered and await store.expired([task.id], task.generation):
            return None
        if task.site:  # The task was queued before this site was enrolled.
            error = error_info(AccessRefused(f"site {task.site} may not send a task to site {self._peer.name}"))
            return await self._record(replace(self._result_of(task), state="failed", error=error))
        if await store.has_cancelled([(task.id, task.generation)]):
            return await self._record(self._result_of(task))
        if (flow_id := flow_of(task)) is not None:
            if (state := await flows.state(flow_id)) is None or state.end is not None:
                code = "flow_failed" if state and state.has_failed else "flow_cancelled"
                return await self._record(replace(self._result_of(task), code=code))
            if task.after is not None and task.parameter is not None:
                value = Raw(await read_value(partial(flows.results, flow_id), task.after))
                task.args = Raw(to_json({task.parameter: value} | from_json(task.args, dict[str, Raw])))
            task.causation_id = task.after = task.parameter = task.sequence = (
                None  # The site has no record of the flow.
            )
        rest_s = early_by(task, held.delivery, store.clock.now(), store.clock)
        now = now_of(task, store.clock.now(), store.clock)
        task.not_before = now + timedelta(seconds=rest_s) if rest_s else None
        task.wait_s = None
        task.idempotency_key = task.unique_until = task.reply_to = task.result_channel = task.result_ttl = None
        return task

    async def _acknowledge(self, held: _Held) -> None:
        if held in self._held:
            self._held.remove(held)
        await held.delivery.ack()
        if (task := held.task).sequence and task.origin:  # Let the waiting steps of flows enter the queue.
            timings = self._center.settings.timings
            release = partial(FlowStore(self._store).release, task.origin, task.sequence, timings.flow_window)
            for turn in await release(timings.flow_lease_s, TURNS):
                await self._advancer.advance(turn.flow_id, turn)

    def _result_of(self, task: TaskMessage) -> TaskResult:
        result = TaskResult(task_id=task.id, name=task.name, state="cancelled", finished=self._store.clock.now())
        return replace(result, generation=task.generation, result_ttl=task.result_ttl)
