"""Test what the holder of a site's token can do with a raw AMQP client."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from datetime import UTC, datetime
from functools import partial

import anyio
import pytest
from msgspec import Raw, json, msgpack
from msgspec.structs import replace

from fogactors import File, chain, gather
from fogactors.bus.base import Message
from fogactors.core.scopes import background
from fogactors.edge import protocol
from fogactors.edge.gateway import session, submissions
from fogactors.edge.gateway.allowlist import ALLOWED
from fogactors.edge.operator import enrollment
from fogactors.edge.operator.build import build_release, upload_release
from fogactors.edge.operator.rollout import SiteRollout
from fogactors.edge.protocol import (
    EVENT_QUEUE,
    Beat,
    Forward,
    Forwarded,
    Item,
    Mail,
    OutcomeRequest,
    Poll,
    UploadRequest,
)
from fogactors.embedded.store.registry import embedded_store
from fogactors.errors import AccessRefused, FogError, MessageTooLarge, PayloadLost, StoreRejected
from fogactors.features.flows.define import Plan
from fogactors.features.flows.model import FlowNode
from fogactors.features.flows.returned import draft_nodes
from fogactors.payloads.cache import content_id
from fogactors.payloads.references import Reference, find_references
from fogactors.runtime.connect import create_submitter
from fogactors.store.connect import close_store, create_store
from fogactors.store.sites import SITES
from fogactors.wire import operations
from fogactors.wire.calls import from_json, to_json
from fogactors.wire.codec import decode, encode
from fogactors.wire.messages import (
    UNSET_LABEL,
    ActorBatch,
    ActorMessage,
    EventMessage,
    RpcRequest,
    TaskMessage,
    TaskResult,
)
from fogactors.wire.monitoring import Heartbeat
from fogactors.wire.operations import Blob
from fogactors.wire.sites import reply_queue
from fogactors.wire.topology import REPLIES, RPC, Binding, Queue, Topology
from tests.edge.attacker import Send, check_confinement, requests_of, url_of
from tests.edge.fleet import write_wheel
from tests.edge.network import Network
from tests.support.errors import Mentions, raises
from tests.support.polling import eventually

pytestmark = [pytest.mark.system, pytest.mark.asyncio]

NOW = datetime.now(UTC)


@asynccontextmanager
async def stolen(folder) -> AsyncIterator[tuple[Network, Send]]:
    async with Network.open(folder) as net, requests_of(url_of(net.token), "north") as send:
        await enrollment.add_site(net.admin, "south", runs=("cams", "hub"), submits=("hub",))
        yield net, send


def batch(queue: str, *messages) -> Forward:
    return Forward(queue, [Item(encode(each), "application/json", 0, 0, False) for each in messages], 1, 0)


def task(id: str = "a", **fields) -> TaskMessage:  # noqa: A002
    return TaskMessage(id=id, name="echo", created=NOW, **fields)


def step(number: int, **fields) -> FlowNode:
    return FlowNode(number=number, name="echo", task=Raw(encode(task(""))), **fields)


async def upload(send: Send, data: bytes) -> bytes:
    """Upload a JSON payload, and return its reference."""
    await send(UploadRequest(blob := Blob(content_id(data), len(data)), 0, data))
    return Reference("json", blob.id, blob.size).encode()


async def submit_centrally(net: Network, *args):
    clients = net.center.clients
    return await create_submitter(clients.settings, await clients.open_bus(), clients.store, "hub").submit(*args)


def encoded_nodes(plan: Plan) -> list[bytes]:
    return [encode(node) for node in draft_nodes(plan)]


async def test_broker_confines_a_site_to_its_own_queues(tmp_path):
    async with stolen(tmp_path) as (net, _):
        await check_confinement(url_of(net.token), "north", "south")


async def test_token_gives_no_access_to_the_store(tmp_path):
    async with Network.open(tmp_path) as net:
        store = create_store(url_of(net.token), "thief")
        with pytest.raises(StoreRejected):
            await store.check()
        await close_store(store)


async def test_removal_disconnects_a_site_at_once(tmp_path):
    async with Network.open(tmp_path) as net, net.running_site():
        await enrollment.remove_site(net.admin, "north")
        await eventually(lambda: net.report.error == Mentions("the site was removed"))
        assert await net.admin.store.sites.read() == {}


async def test_gateway_restores_an_enrollment_that_the_store_has_lost(tmp_path):
    async with Network.open(tmp_path) as net, net.running_site():
        known = await net.admin.store.sites.read()
        embedded_store(net.center.settings.store.url).execute("DEL", SITES)
        await net.admin.store.notify(SITES, "{}")
        await eventually(net.admin.store.sites.read)
        assert await net.admin.store.sites.read() == known


async def test_request_without_a_user_id_is_rejected(tmp_path):
    async with stolen(tmp_path) as (net, send):
        await send(batch("work.hub", task("anonymous")), has_user=False)
        await send(batch("work.hub", task("named")))
        assert [each.id for each in net.queued()] == ["named"]


@pytest.mark.parametrize(
    "queue", ["work.cams", "work.hubble", "work.cams.light@south", "work._actors.cams", "tasks.normal", "dlq"]
)
async def test_site_cannot_use_ungranted_service(tmp_path, queue):
    async with stolen(tmp_path) as (_, send):
        with raises(AccessRefused, "site north may not use service"):
            await send(batch(queue, task()))


async def test_site_cannot_command_another_site_through_a_granted_service(tmp_path):
    async with stolen(tmp_path) as (net, send):
        await submit_centrally(net, net.echo.options(on="south"), "center")
        nodes = encoded_nodes(Plan(chain(net.echo.options(on="south").call("flow"))))
        flow = task("a.flow", args=Raw(json.encode({"nodes": list(map(Raw, nodes))})))
        for request in (batch("work.hub.light@south", task()), batch("work.hub", flow)):
            assert (await send(request, Forwarded)).errors[0][1] == Mentions("may not send a task to site south")
        assert len(net.queued("work.hub.light@south")) == 1


async def test_site_cannot_publish_other_events_or_call_other_services(tmp_path):
    async with stolen(tmp_path) as (_, send):
        event = EventMessage(event_id="1", event_type="billing.invoice.paid", timestamp=NOW, source="billing")
        assert (await send(batch(EVENT_QUEUE, event), Forwarded)).errors[0][1] == Mentions("may not publish")
        message = ActorMessage(id="1", address="billing/Account/a", method="pay")
        tells = ActorBatch(sender="a", number=1, messages=Raw(json.encode([message])))
        assert (await send(batch("work._actors.hub", tells), Forwarded)).errors[0][0] == "WireError"
        call = RpcRequest(id="1", service="billing.pay", created=NOW, timeout_s=1, reply_to="")
        for kind, body in (("rpc", call), ("ask", message)):
            with pytest.raises(AccessRefused):
                await send(operations.CallRequest(kind, encode(body), 1))


async def test_forged_fields_are_replaced(tmp_path):
    async with stolen(tmp_path) as (net, send):
        forged = task("a@south", site="south", reply_to="reply.admin.1", origin="work.cams", revocations=("b",))
        await send(batch("work.hub", forged))
        [(_, _, message)] = [each for each in net.broker.undelivered() if each[0] == "work.hub"]
        found = decode(message.body, TaskMessage)
        assert (found.id, found.site, found.reply_to) == ("a@south@north", "north", None)
        assert (found.origin, found.revocations) == ("work.hub", ("b@north",))


async def test_site_cannot_read_or_cancel_foreign_tasks(tmp_path):
    async with stolen(tmp_path) as (net, send):
        store, waiting = net.center.clients.store, await submit_centrally(net, net.echo, 1)
        secret = TaskResult(task_id="x@south", name="echo", state="succeeded", value=Raw(b'"secret"'), finished=NOW)
        await store.record(secret)
        await store.record(replace(secret, task_id="own@north", value=Raw(b"1")))
        assert list((await send(Poll(0, ["x@south", "x", "own"], [], [], [], []), Mail)).results) == ["own"]
        assert json.decode(await send(operations.Where("x@south")))["state"] == "queued or unknown"
        await send(operations.CancelRequest(waiting.id))
        assert await store.result(waiting.id) is None


async def test_site_receives_and_completes_only_its_own_tasks(tmp_path):
    async with stolen(tmp_path) as (net, send), net.cams:
        ungranted = await submit_centrally(net, net.echo.options(on="north"), 1)
        theirs, ours = [await net.look.options(on=name).submit(name) for name in ("south", "north")]
        [command] = (await send(Poll(0, [], [], ["cams", "hub"], [], []), Mail)).commands
        forged = TaskResult(task_id=theirs.id, name="look", state="succeeded", code="duplicate", see="x", finished=NOW)
        for task_id in (theirs.id, ungranted.id, ours.id):
            await send(OutcomeRequest(replace(command.ticket, task_id=task_id), encode(forged)))
        [result] = await net.center.clients.store.results([theirs.id, ungranted.id, ours.id])
        assert (result.task_id, result.see) == (ours.id, None)


async def test_site_cannot_access_foreign_payloads(tmp_path):
    async with stolen(tmp_path) as (net, send):

        @net.hub.task(name="read")
        async def read(source: File) -> None: ...

        await submit_centrally(net, read, File.from_bytes(b"secret" * 1000, "a"))
        [reference] = find_references(args := net.queued()[0].args)
        blob = Blob(reference.id, reference.size)
        for request in (protocol.Download(blob, 0, 6), UploadRequest(blob, 0, b"forged" * 1000)):
            with pytest.raises(PayloadLost):
                await send(request)
        assert (await send(batch("work.hub", task(args=args)), Forwarded)).errors[0][1] == Mentions("does not have")
        ask = ActorMessage(id="1", address="hub/Album/a", method="add", args=args)
        with raises(FogError, "does not have"):
            await send(operations.CallRequest("ask", encode(ask), 1))


@pytest.mark.parametrize(
    "nodes",
    [
        [step(1, handler=-1), step(-1, handler=-1, handles="part")],
        [step(1, handler=-7)],
        [step(1, error_slot="zz")],
        [step(1), step(300_000)],
        [step(1, after=-1, slot="-1:0"), FlowNode(number=-1, members=1)],
    ],
    ids=["cyclic handlers", "unknown handler", "unknown slot", "sparse numbers", "cyclic gather"],
)
async def test_inconsistent_flow_is_rejected(tmp_path, nodes):
    async with stolen(tmp_path) as (_, send):
        flow = task("a.flow", args=Raw(json.encode({"nodes": nodes})))
        assert (await send(batch("work.hub", flow), Forwarded)).errors[0][1] == Mentions("inconsistent")


async def test_nested_flow_is_accepted(tmp_path):
    async with stolen(tmp_path) as (net, send):
        echo, inner = net.echo, gather([chain(net.echo.call(1)).on_error(net.echo), gather([])], errors="return")
        nodes = encoded_nodes(Plan(chain(echo.call(1), gather([inner, echo], into=echo).on_error(echo)).on_error(echo)))
        flow = task("a.flow", args=Raw(json.encode({"nodes": list(map(Raw, nodes))})))
        assert (await send(batch("work.hub", flow), Forwarded)).errors == {}


async def test_site_cannot_mark_a_central_task_as_finished(tmp_path):
    async with stolen(tmp_path) as (net, send):
        waiting = await submit_centrally(net, net.echo.options(on="south"), 1)
        await send(batch("work.hub", task(waiting.id[:30], args=Raw(b'{"value":0}'))))
        async with net.worker():
            await eventually(lambda: net.center.clients.store.result(f"{waiting.id[:30]}@north"))
        assert await net.center.clients.store.expired([waiting.id]) == []


@pytest.mark.parametrize(("payload", "prefix"), [(b'u0024payload:"', b""), (b"1", b'"\\')], ids=["fragment", "escape"])
async def test_payload_cannot_splice_a_reference_into_a_message(tmp_path, payload, prefix):
    async with stolen(tmp_path) as (_, send):
        args = Raw(b'{"value":%b}' % (prefix + await upload(send, payload)))
        assert (await send(batch("work.hub", task(args=args)), Forwarded)).errors[0][1] == Mentions("invalid")


async def test_payloads_that_expand_exponentially_are_rejected(tmp_path):
    async with stolen(tmp_path) as (_, send):
        value = await upload(send, b"1")
        for _ in range(8):
            value = await upload(send, b"[%b]" % b",".join([value] * 10))
        reply = await send(batch("work.hub", task(args=Raw(b'{"value":%b}' % value))), Forwarded)
        assert reply.errors[0][0] == "MessageTooLarge"


async def test_batch_cannot_repeat_a_large_message(tmp_path):
    async with stolen(tmp_path) as (_, send):
        item = Item(Blob("0" * 32, 2_000_000), "application/json", 0, 0, False)
        with raises(MessageTooLarge, "only one large message"):
            await send(Forward("work.hub", [item] * 150, 1, 0))


async def test_site_cannot_queue_tasks_for_future_sites(tmp_path):
    async with stolen(tmp_path) as (net, send):
        await send(batch("work.hub.light@west", task()))
        await submit_centrally(net, net.echo.options(on="west"), "center")
        token = await enrollment.add_site(net.admin, "west", [f"127.0.0.1:{net.proxy.port}"], runs=("hub",))
        async with requests_of(url_of(token), "west") as west:
            [command] = (await west(Poll(0, [], [], ["hub"], [], []), Mail)).commands
        assert command.ticket.task_id != "a@north"


async def test_site_cannot_create_queues_for_unlimited_labels(tmp_path, monkeypatch):
    monkeypatch.setattr(submissions, "MAX_LABELS", 2)
    async with stolen(tmp_path) as (_, send):
        replies = [await send(batch(f"work.hub.light@{label}", task(label)), Forwarded) for label in "abca"]
        assert [bool(each.errors) for each in replies] == [False, False, True, False]


async def test_call_cannot_exceed_the_maximum_timeout(tmp_path, monkeypatch):
    monkeypatch.setattr(session, "MAX_REQUEST_S", 77.0)
    async with stolen(tmp_path) as (net, send):
        net.broker.declare(Topology(queues=(Queue("calls"),), bindings=(Binding(RPC, "hub.slow", "calls"),)))
        call = RpcRequest(id="1", service="hub.slow", created=NOW, timeout_s=1e6, reply_to="")
        async with background(partial(send, operations.CallRequest("rpc", encode(call), 1e6))):
            await eventually(lambda: net.broker.queues["calls"].info().ready)
            [message] = [each for name, _, each in net.broker.undelivered() if name == "calls"]
        assert (decode(message.body, RpcRequest).timeout_s, message.expiration) == (77, 77)


async def test_heartbeat_cannot_describe_another_node(tmp_path):
    async with stolen(tmp_path) as (net, send):
        forged = Heartbeat(node="south", role="dlq-reaper", at=NOW, services=("cams", "hub"), labels=("gpu",))
        await send(Beat(encode(forged), 1, 30))
        [beat] = await net.center.clients.store.heartbeats()
        assert (beat.node, beat.role, beat.services, beat.labels) == ("north", "site", ("cams",), ())


async def test_older_machine_with_the_same_token_is_rejected(tmp_path):
    async with Network.open(tmp_path) as net, net.running_site():
        async with requests_of(url_of(net.token), "north") as send:
            older = Beat(encode(Heartbeat(node="north", role="site", at=NOW)), 3600, 30)
            for request in (older, batch("work.hub", task())):
                with raises(AccessRefused, "another machine"):
                    await send(request)
        assert net.queued() == []


async def test_fields_outside_the_allowlist_are_dropped(tmp_path):
    async with stolen(tmp_path) as (net, send):
        await send(batch("work.hub", task(long_time_limit=1e6, crashes=2, unknown_s=9.0, must_register=True)))
        [found] = net.queued()
        assert (found.long_time_limit, found.crashes, found.unknown_s, found.must_register) == (None, 0, 0.0, False)


async def test_allowlist_names_only_existing_fields():
    for kind, names in ALLOWED.items():
        assert names <= set(kind.__struct_fields__)


async def test_site_cannot_exceed_the_limits_of_a_task_definition(tmp_path):
    async with stolen(tmp_path) as (net, send):

        @net.hub.task(name="hog", cpu=0.25, memory_mb=64, time_limit=1)
        async def hog() -> None:
            await anyio.sleep_forever()

        store = net.center.clients.store
        async with net.worker():
            await send(batch("work.hub", replace(task(cpu=1e6, memory_mb=10**9, time_limit=600), name="hog")))
            await eventually(lambda: store.result("a@north"), "the result")
        assert (await store.result("a@north")).error.message == Mentions("time limit of 1 s")


async def test_task_from_a_site_gets_its_declared_label(tmp_path):
    async with stolen(tmp_path) as (net, send):

        @net.hub.task(name="train", on="gpu")
        async def train() -> None: ...

        def is_moved() -> bool:
            return any(name == "work.hub.light@gpu" for name, _, _ in net.broker.undelivered())

        async with net.worker():
            await send(batch("work.hub", replace(task(unset=UNSET_LABEL), name="train")))
            await eventually(is_moved, "the move")


@pytest.mark.parametrize("spelling", [b"$payload:", b"\\u0024\\u0070ayload:", b"$payload\\u003a"])
@pytest.mark.parametrize("kind", ["task", "event", "rpc", "ask"])
async def test_no_spelling_of_a_reference_bypasses_the_ownership_check(tmp_path, kind, spelling):
    async with stolen(tmp_path) as (_, send):
        secret = File.from_bytes(b"secret", "a")
        args = Raw(b'{"source":%b}' % to_json(secret).replace(b"\\u0024payload:", spelling))
        assert from_json(args, dict[str, File])["source"].path.read_bytes() == b"secret"

        event = EventMessage(event_id="1", event_type="door.opened", timestamp=NOW, source="cams", data=args)
        call = RpcRequest(id="1", service="hub.read", created=NOW, timeout_s=1, reply_to="", args=args)
        ask = ActorMessage(id="1", address="hub/Album/a", method="add", args=args)
        if kind in ("task", "event"):
            request = batch("work.hub", task(args=args)) if kind == "task" else batch(EVENT_QUEUE, event)
            assert (await send(request, Forwarded)).errors[0][1] == Mentions("imitates a payload reference")
        else:
            with raises(FogError, "imitates a payload reference"):
                await send(operations.CallRequest(kind, encode(call if kind == "rpc" else ask), 1))


async def test_text_about_payloads_is_accepted(tmp_path):
    async with stolen(tmp_path) as (_, send):
        args = Raw(json.encode({"value": ["$payload:file", '"$5"', "\\u0024payload:"]}))
        assert (await send(batch("work.hub", task(args=args)), Forwarded)).errors == {}


async def test_site_cannot_download_the_release_of_another_site(tmp_path):
    async with stolen(tmp_path) as (net, send):
        bundle = build_release([write_wheel(tmp_path, "app", "1", {"app": ""})], [])
        await upload_release(net.admin, bundle)
        await SiteRollout(net.admin.store, 10, lambda _: None).deploy(bundle.manifest, ["south"], 1)
        [file] = bundle.manifest.files
        with raises(PayloadLost, "not part of the desired release"):
            await send(protocol.ReleaseFileRequest(Blob(file.payload, file.size)))


async def test_reply_numbers_cannot_be_guessed_from_a_heartbeat(tmp_path):
    """A worker can read the site's instance ID and publish to its reply queue, but must not be able to reply."""
    async with Network.open(tmp_path) as net, net.running_site() as site:
        [beat] = await net.admin.store.heartbeats()
        bus = await net.admin.open_bus()
        forged = msgpack.encode(Mail(inquiries=[protocol.Inquiry("forged", ("status",))]))
        received = []
        site.management.receive = received.append
        for number in range(1, 50):
            reply = Message(forged, correlation_id=f"{beat.instance}:{number:x}", persistent=False)
            await bus.publish(REPLIES, reply_queue("north"), reply)
        await site.uplink.request(operations.Where("a"), bytes)  # Its reply follows the forged ones.
        assert not any(mail.inquiries for mail in received)
