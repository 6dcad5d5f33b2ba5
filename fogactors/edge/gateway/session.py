"""Serve the requests of one edge site."""

import asyncio
import logging
import math
import re
from contextlib import suppress
from datetime import datetime, timedelta
from typing import Final

import anyio
from msgspec import DecodeError, msgpack
from msgspec.structs import replace

from fogactors.bus.base import Delivery, Message
from fogactors.bus.consuming import CLOSE_S
from fogactors.core.loops import every
from fogactors.core.scopes import move_on_when
from fogactors.edge import protocol
from fogactors.edge.gateway.allowlist import copy_allowed
from fogactors.edge.gateway.deliveries import Deliveries
from fogactors.edge.gateway.peer import PendingCall, SitePeer
from fogactors.edge.gateway.submissions import SiteSubmissions
from fogactors.edge.protocol import (
    MAX_REMOTE_SPAN,
    MIN_TIMEOUT_S,
    NORMAL_RANK,
    VERSION,
    AnyRequest,
    Beat,
    Welcome,
    rank_of,
    timeout_of,
)
from fogactors.errors import (
    AccessRefused,
    BusError,
    BusUnavailable,
    CallLost,
    CallTimeout,
    FogError,
    NoSuchService,
    StoreError,
    Unroutable,
    WireError,
)
from fogactors.features.flows.relayed import query_flow
from fogactors.features.flows.submit import FlowSubmitter
from fogactors.payloads.index import Holder
from fogactors.store.statuses import StatusUpdate
from fogactors.tasks.define.devices import MAX_UNITS
from fogactors.tasks.requests import HeldTaskStatus
from fogactors.util.clock import loop_time
from fogactors.wire.calls import to_json
from fogactors.wire.codec import decode, encode
from fogactors.wire.ids import scoped
from fogactors.wire.messages import ActorMessage, RpcRequest
from fogactors.wire.monitoring import Heartbeat, SiteReport, UplinkReport
from fogactors.wire.operations import CallRequest, CancelRequest, FlowRequest, Parcel, Where
from fogactors.wire.sites import ingress, reply_queue, site_login
from fogactors.wire.topology import REPLIES, RPC

PREFETCH: Final = 64
MAX_REQUEST_S: Final = 900.0
"""The maximum timeout of a request, in seconds. The limit is needed because the broker has a consumer timeout."""
HOLD_S: Final = 7 * 86_400
"""The time in seconds for which results are kept for an offline site."""
CONFLICT_TTL_S: Final = 150.0
"""The TTL of a rejected machine's heartbeat, in seconds. It exceeds the interval at which that machine retries."""
THROTTLED_S: Final = 60.0
"""The minimum time in seconds for which a site is reported as throttled after it has exceeded its quota."""
LOG_QUOTA_S: Final = 3600.0
CONTROL_RATE: Final = 2000
CONTROL_BYTES_PER_S: Final = 2 << 20
"""The limits on heartbeats, polls and downloads. They are fixed, because a low quota must not disconnect a site."""
CHECK_S: Final = 1.0

_log: Final = logging.getLogger("fogactors.gateway")
_decode: Final = msgpack.Decoder(AnyRequest).decode
_CORRELATION: Final = re.compile(r"([0-9a-f]{8}):[0-9a-f]{1,16}")


class SiteSession:
    """The consumer of one site's requests. A request is acknowledged after its reply has been published."""

    def __init__(self, peer: SitePeer) -> None:
        self.peer = peer
        self.deliveries = Deliveries(peer)
        self._submissions = SiteSubmissions(peer)
        self._center = peer.center
        self._store = peer.center.store
        self._owner = ""
        self._owner_started_at = -math.inf
        """The instance of the site's process, and its start time. If two machines share a token, the newer is used."""
        self._online_until = math.inf
        self._is_holding: bool | None = None
        """Whether results are being held for the site, or `None` if another gateway may have held them."""
        self._has_warned = False
        self._beat_at = -math.inf

    async def run(self) -> None:
        """Serve the site until its queue is deleted or the connection is lost. Raises `BusError`."""
        requests: asyncio.Queue[Delivery] = asyncio.Queue()
        lost = asyncio.Event()
        queue = ingress(self.peer.name)
        consumer = await self._center.bus.consume(
            queue, requests.put_nowait, prefetch=PREFETCH, on_lost=lambda _: lost.set()
        )
        try:
            async with move_on_when(lost.wait), anyio.create_task_group() as tasks:
                tasks.start_soon(self._watch_contact)
                tasks.start_soon(self._watch_quota)
                while True:
                    delivery = await requests.get()
                    tasks.start_soon(self._handle, delivery)
        finally:
            with anyio.move_on_after(CLOSE_S, shield=True), suppress(BusError):
                try:
                    await self.deliveries.stop()
                finally:
                    await consumer.close()

    async def _handle(self, delivery: Delivery) -> None:
        name = self.peer.name
        match = _CORRELATION.fullmatch(delivery.correlation_id or "")
        if delivery.user_id != site_login(name) or match is None:
            if not self._has_warned:
                self._has_warned = True
                _log.warning("rejected a message in %s that has no valid user_id or correlation_id", delivery.queue)
            with suppress(FogError):
                await self._throttle(None, len(delivery.body))
            await delivery.reject()
            return
        correlation_id = match[0]
        instance = match[1]

        error_name = ""
        try:
            value = await self._reply_to(delivery, instance)
            body = msgpack.encode(value)
        except FogError as error:
            error_name = type(error).__name__
            body = str(error).encode(errors="replace")
        except Exception as error:  # No request may affect the other requests or the other sites.
            _log.exception("a request from site %s failed", name)
            error_name = FogError.__name__
            body = f"the gateway failed: {error!r}".encode(errors="replace")

        reply = Message(
            body, error_name, correlation_id, content_type="", correlation_id=correlation_id, persistent=False
        )
        with suppress(BusError):  # The site reconnects if it receives no reply.
            await self._center.bus.publish(REPLIES, reply_queue(name), reply, mandatory=False)
        await delivery.ack()

    async def _reply_to(self, delivery: Delivery, instance: str) -> object:
        try:
            if delivery.type != VERSION:
                raise DecodeError(f"its protocol is {delivery.type!r:.40}, not {VERSION!r}")
            request: AnyRequest = _decode(delivery.body)
        except (DecodeError, RecursionError, UnicodeError) as error:
            await self._throttle(None, len(delivery.body))
            text = f"the gateway cannot read the site's request ({error}); run the same fogactors version at both"
            raise AccessRefused(text) from None

        timeout_s = min(timeout_of(request), MAX_REQUEST_S)
        with anyio.move_on_after(timeout_s):
            await self._throttle(request, len(delivery.body))
            if not self._store.clock.is_shared:
                await self._store.check()
            if isinstance(request, Beat):
                return await self._beat(request, instance)
            self._require_owner(instance)
            if isinstance(request, CallRequest | protocol.OfferRequest) and delivery.redelivered:
                raise CallLost("the site's gateway failed during the request; the handler may have run")
            return await self._perform(request)
        raise BusUnavailable(f"the site's gateway did not complete the request within {timeout_s:.0f} s")

    async def _throttle(self, request: AnyRequest | None, size: int) -> None:
        """Wait until the site's quota allows a request of `size` bytes. `None` stands for an invalid request."""
        peer = self.peer
        match request:
            case Beat() | protocol.Poll() | protocol.Download() | protocol.HealthRequest() | protocol.InquiryReply():
                await peer.control.admit(max(1 / CONTROL_RATE, size / CONTROL_BYTES_PER_S), size)
            case protocol.Forward():
                await peer.bulk.admit(rank_of(request.queue), peer.cost_s(max(1, len(request.items)), size), size)
            case protocol.OfferRequest():
                await peer.bulk.admit(rank_of(request.queue), peer.cost_s(1, size), size)
            case protocol.UploadRequest():
                await peer.bulk.admit(request.rank, peer.cost_s(1, size), size)
            case _:
                await peer.bulk.admit(NORMAL_RANK, peer.cost_s(1, size), size)

    async def _perform(self, request: AnyRequest) -> object:
        center = self._center
        name = self.peer.name
        match request:
            case protocol.Forward():
                return await self._submissions.forward(request)
            case protocol.OfferRequest():
                return await self._submissions.offer(request)
            case protocol.UploadRequest():
                return await self.peer.upload(request)
            case protocol.Download():
                return self.peer.download(request)
            case protocol.Poll():
                return await self.deliveries.poll(request)
            case protocol.OutcomeRequest():
                return await self.deliveries.record(request)
            case protocol.ReleaseFileRequest():
                return await self.deliveries.operators.offer_file(request)
            case protocol.InquiryReply():
                return await self.deliveries.operators.reply(request)
            case protocol.HealthRequest():
                return await self._store.nodes.write_report(name, decode(request.report, SiteReport))
            case CancelRequest():
                task_id = scoped(request.task_id, name)
                cancellation = await center.tracker.cancel(
                    task_id, name=request.name, result_ttl=request.result_ttl, wait_s=request.wait_s
                )
                return await self._pack_status(cancellation)
            case Where():
                status = await center.tracker.where(scoped(request.task_id, name))
                return await self._pack_status(status)
            case FlowRequest():
                return await self._query_flow(request)
            case CallRequest():
                return await self._relay_call(request)
            case _:
                raise WireError(f"unexpected request {type(request).__name__}")

    async def _query_flow(self, request: FlowRequest) -> Parcel:
        self.peer.require(request.service, is_exact=True)
        query = replace(request, flow_id=scoped(request.flow_id, self.peer.name))
        reply = await query_flow(query, FlowSubmitter(self._center.submitter(request.service)))
        return await self._pack_status(reply)

    async def _pack_status(self, value: object) -> Parcel:
        """Encode a status for the site, with the IDs that the site has chosen."""
        site_suffix = rb'@%b(?="|\.flow)' % self.peer.name.encode()
        return await self.peer.pack(re.sub(site_suffix, b"", to_json(value)))

    # -- heartbeats

    async def _beat(self, request: Beat, instance: str) -> Welcome:
        clock = self._store.clock
        reported = decode(request.heartbeat, Heartbeat)
        now = clock.now()
        self._update_owner(request, instance)
        ttl_s = request.ttl_s if instance == self._owner else CONFLICT_TTL_S
        beat = self._restrict_heartbeat(reported, instance, request.uptime_s, now)
        self._beat_at = loop_time()
        updates = self._status_updates(request, now)

        # Tasks can be forwarded even if the store is unavailable.
        with anyio.move_on_after(self._center.settings.timings.store_timeout_s), suppress(StoreError):
            await self._store.write_heartbeat(beat, ttl_s)
            await self._store.statuses.update(updates, max(ttl_s, 1))
        self._require_owner(instance)
        return Welcome(clock.now().timestamp(), clock.epochs, self.deliveries.has_poll)

    def _update_owner(self, request: Beat, instance: str) -> None:
        """Accept the sender of a heartbeat as the site, unless a newer instance is online."""
        now = loop_time()
        started_at = now - request.uptime_s
        if instance == self._owner or started_at > self._owner_started_at or now > self._online_until:
            self._owner = instance
            self._owner_started_at = started_at
            self._online_until = now + request.ttl_s
            self.peer.ttl_s = request.ttl_s or self.peer.ttl_s

    def _restrict_heartbeat(self, beat: Heartbeat, instance: str, uptime_s: float, now: datetime) -> Heartbeat:
        """Return a copy of a heartbeat with the center's times, and without the fields that a site may not set."""

        def to_center_time(site_time: datetime | None) -> datetime | None:
            if site_time is None:
                return None
            age = max(beat.at - site_time, timedelta())
            return now - min(age, MAX_REMOTE_SPAN)

        reported = beat.uplink or UplinkReport()
        uplink = replace(
            reported,
            started_at=now - timedelta(seconds=uptime_s),
            overflowed_at=to_center_time(reported.overflowed_at),
            displaced_at=to_center_time(reported.displaced_at),
            is_throttled=self.peer.throttled_at > min(self._beat_at, loop_time() - THROTTLED_S),
        )
        enrollment = self.peer.enrollment
        return copy_allowed(
            beat,
            node=self.peer.name,
            role="site",
            at=now,
            instance=instance,
            process=1,
            services=tuple(service for service in beat.services if service in enrollment.runs),
            labels=enrollment.labels,
            devices=beat.devices[:MAX_UNITS],  # Each device is a series in the metrics.
            uplink=uplink,
        )

    def _status_updates(self, request: Beat, now: datetime) -> list[StatusUpdate]:
        """Return the statuses in a heartbeat, except for those of tasks that were not sent to this site."""
        version = round(now.timestamp() * 1e6)
        updates: list[StatusUpdate] = []
        for ticket, body in request.statuses:
            if self.peer.is_signed(ticket):
                status = replace(decode(body, HeldTaskStatus), worker=f"{self.peer.name}/site")
                updates.append(StatusUpdate(ticket.task_id, version, encode(status)))
        return updates

    def _require_owner(self, instance: str) -> None:
        if self._owner not in ("", instance):
            raise AccessRefused(
                f"another machine is connected as site {self.peer.name}; run `fogactors site add` for each machine"
            )

    async def _watch_contact(self) -> None:
        """Hold the results of the site's latest tasks while it is offline, so that they do not expire."""
        await every(CHECK_S, self._update_holds, StoreError)

    async def _update_holds(self) -> None:
        is_offline = loop_time() > self._online_until
        if not self._owner or is_offline == self._is_holding:
            return
        holder = f"site {self.peer.name}"
        store = self._store
        if is_offline:
            await self.deliveries.stop()
            task_ids = list(self.peer.recent | self.deliveries.awaited)
            expired = set(await store.expired(task_ids))
            await store.holds.hold(holder, [task_id for task_id in task_ids if task_id not in expired], HOLD_S)
        else:
            await store.holds.release(holder, self._center.settings.store.result_ttl_s)
            if self._is_holding:
                self.peer.recent.clear()  # Otherwise, each outage would extend the lifetime of these results.
        self._is_holding = is_offline

    async def _watch_quota(self) -> None:
        """Log and report that the site exceeds its quota, even if the holder of its token sends no heartbeats."""
        peer = self.peer
        logged_at = -math.inf
        while True:
            await anyio.sleep(CHECK_S)
            now = loop_time()
            if now > peer.throttled_at + 2 * CHECK_S:
                continue
            if now > logged_at + LOG_QUOTA_S:
                logged_at = now
                _log.warning("site %s exceeds its quota, so its requests are delayed", peer.name)
            if now > self._beat_at + min(peer.ttl_s, MAX_REQUEST_S):
                at = self._store.clock.now()
                uplink = UplinkReport(is_connected=True, is_throttled=True)
                with suppress(StoreError):
                    beat = Heartbeat(node=peer.name, role="site", at=at, uplink=uplink)
                    await self._store.write_heartbeat(beat, THROTTLED_S)

    # -- calls

    async def _relay_call(self, request: CallRequest) -> Parcel:
        body = self.peer.unpack(request.message)
        timeout_s = min(request.timeout_s, MAX_REQUEST_S)
        if request.kind == "ask":
            reply = await self._ask(body, timeout_s)
        else:
            reply = await self._call(body, timeout_s)
        return await self.peer.pack(reply)

    async def _ask(self, body: bytes, timeout_s: float) -> bytes:
        message = decode(body, ActorMessage)
        service = message.address.partition("/")[0]
        self.peer.require(service, is_exact=True)
        message = self._submissions.restrict_message(service, message)
        await self._submissions.store_files(message)
        sender = await self._center.sender(service)
        reply = await sender.ask(replace(message, timeout_s=max(timeout_s, MIN_TIMEOUT_S)))
        return to_json(reply)

    async def _call(self, body: bytes, timeout_s: float) -> bytes:
        request = decode(body, RpcRequest)
        center = self._center
        replies = center.replies
        self.peer.require(request.service)
        await replies.open()
        now = self._store.clock.now()
        request = copy_allowed(request, id=replies.new_id(), reply_to=replies.key, created=now, timeout_s=timeout_s)
        self.peer.require_payloads(bytes(request.args))
        await center.payloads.store_references(request.args, Holder(f"call {request.id}", ttl_s=timeout_s))

        message = Message(
            encode(request), "rpc_request", correlation_id=request.id, reply_to=replies.key, expiration=timeout_s
        )
        call = PendingCall()
        replies.pending[request.id] = call
        try:
            with anyio.move_on_after(timeout_s):
                await center.bus.publish(RPC, request.service, message)
                reply = await call.reply
                if reply is None:
                    raise CallLost(
                        f"call to {request.service}: the gateway lost its connection; the handler may have run"
                    )
                return reply
        except Unroutable:
            text = f"call to {request.service}: the service is not running at the center; start a worker for it"
            raise NoSuchService(text) from None
        finally:
            del replies.pending[request.id]
        raise CallTimeout(f"call to {request.service}: no reply within {timeout_s:.3g} s; the handler may have run")
