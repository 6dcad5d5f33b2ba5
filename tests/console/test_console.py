"""The console of `fogactors up`, over HTTP: its actions, its permissions, and hostile input."""

from __future__ import annotations

import re
import socket
import ssl
from contextlib import ExitStack
from datetime import UTC, datetime
from pathlib import Path
from urllib.parse import quote, urlencode, urlsplit

import anyio
import anyio.to_thread
import msgspec
import pytest
import pytest_asyncio
from msgspec import Raw

from fogactors import chain, gather
from fogactors.bus import Message
from fogactors.bus.amqp import AmqpBus
from fogactors.console.actions import ACTIONS
from fogactors.features.flows.submit import FlowSubmitter
from fogactors.features.limits.store import LimitStore
from fogactors.roles.sentinel.watcher import EVENTS_CHANNEL
from fogactors.runtime.instance import Instance
from fogactors.store.results import duplicate_result
from fogactors.tasks.history import HistoryWriter
from fogactors.util.clock import utc_now
from fogactors.util.listener import MAX_PENDING
from fogactors.wire import encode
from fogactors.wire.messages import TaskMessage
from fogactors.wire.monitoring import ClusterChange, Heartbeat
from fogactors.wire.topology import TASK_QUEUES, Queue, Topology
from tests.console import shop
from tests.console.support import TOKEN, Visitor, install_shop, shopping, start_console, text_of
from tests.store.heartbeats import record_node, write_beat
from tests.support.errors import Mentions
from tests.support.fog import Fog, Services, open_store
from tests.support.page import free_port
from tests.support.polling import eventually
from tests.support.tls import make_authority, make_certificate

pytestmark = [pytest.mark.system, pytest.mark.asyncio]

PAGES = (
    "/",
    "/timeline",
    "/node",
    "/tasks",
    "/task",
    "/flow",
    "/queues",
    "/limits",
    "/workers",
    "/trees",
    "/letters",
    "/letter",
    "/actors",
    "/actor",
    "/schedules",
    "/messaging",
    "/cluster",
    "/submit",
    "/job",
)
POSTS = ("/preview", "/job", "/letter", "/submit", "/limits", "/task")
KEYS = (
    "id",
    "q",
    "name",
    "queue",
    "parent",
    "state",
    "reason",
    "since",
    "until",
    "sort",
    "page",
    "window",
    "node",
    "span",
    "end",
    "task",
    "next",
)
EVIL = "\"'></textarea><script>alert(1)</script>\x1b[2J\u202e{{7*7}}"
USERS = f'[console_users.vera]\npassword = "{TOKEN}!"\n'


class Up:
    """A `fogactors up` with the shop's worker and a console."""

    def __init__(self, folder) -> None:
        self.fog = Fog(Services("", ""), folder)
        install_shop(folder)
        (folder / "actors.toml").write_text(USERS)

    async def start(self, **more: str) -> None:
        folder = self.fog.folder
        settings = {"RUNTIME_DIR": str(folder), "CONSOLE__TOKEN": TOKEN, **more}
        self.process = self.fog.start("up", "app:shop", "--data", "data", "--sync", "normal", "-p", "1", **settings)
        await self.process.line("worker-shop is up")
        self.url = (await self.process.line("the console is at")).split()[-1]
        broker = msgspec.json.decode((folder / "up.json").read_bytes(), type=Instance).url
        self.services = Services(broker, "", broker)

    async def submit(self, task, *arguments):
        async with shopping(self.services) as submitter:
            return [(await submitter.submit(task, each)).id for each in arguments]

    async def submit_flow(self, flow) -> str:
        async with shopping(self.services) as submitter:
            flows = FlowSubmitter(submitter)
            submission = flows.submission(flow, await flows.new_id())
            await submission.run()
            return submission.handle(shop.shop).id


@pytest.fixture(scope="module")
def up(tmp_path_factory):
    made = Up(tmp_path_factory.mktemp("up"))
    try:
        anyio.run(made.start)
        yield made
    finally:
        made.fog.clean_up()


@pytest_asyncio.fixture
async def operator(up):
    async with Visitor(up.url) as visitor:
        await visitor.sign_in()
        yield visitor


# -- supervision trees

JOBS = f"""
from fogactors import Service
from fogactors.core import Actor, ChildSpec

jobs, errors = Service("jobs"), [OSError(), OSError()]


class Flaky(Actor):
    async def run(self):
        if errors:
            raise errors.pop()
        await super().run()


jobs.background(ChildSpec(id={EVIL.replace("/", "")!r}, factory=Flaky))
"""


async def test_viewer_sees_all_roots_of_up_once(up):
    async with Visitor(up.url) as viewer:
        await viewer.sign_in("vera", f"{TOKEN}!")
        await viewer.sees("/workers", " up ")
        link = re.findall(r'href="(/trees[^"]*)"', (await viewer.get("/workers")).text)[0]
        page = await viewer.sees(link, "tier-executor-shop running 0")
        assert (page.count("fogactors running 0"), page.count("web running 0")) == (2, 1)  # The parent and a worker.
        async with viewer.stream("GET", link, headers={"accept": "text/event-stream"}) as stream:
            assert "tier-executor-shop" in await anext(stream.aiter_lines())


async def test_worker_without_tasks_shows_restarts_and_escapes_names(up, operator):
    (up.fog.folder / "jobs.py").write_text(JOBS)
    worker = up.fog.start("worker", "jobs:jobs", services=up.services, NODE__NAME="south")
    page = await operator.sees("/trees?node=south", "{{7*7}} running 2")
    assert page == Mentions("worker-jobs", "background-jobs.")
    assert_harmless(await operator.get("/trees?node=south"))
    async with open_store(up.services) as store:
        write_beat(store, Heartbeat(node="south", role="silent", at=store.clock.now()), 10)
    await operator.sees("/trees?node=south", "Only 1 of the 2 processes")
    assert (await worker.stop()).code == 0


URGENT = """
from fogactors import Service

urgent = Service("urgent")


@urgent.task(name="alarm", deadline_s=0.001)
async def alarm() -> None: ...
"""


async def test_task_from_the_form_keeps_its_deadline(up, operator):
    (up.fog.folder / "urgent.py").write_text(URGENT)
    worker = up.fog.start("worker", "urgent:urgent", "-p", "1", services=up.services, NODE__NAME="east")
    await operator.sees("/submit", "alarm")
    await operator.sees("/queues?all=1", "work.urgent")
    await operator.act("pause-queues", id="work.urgent")
    response = await operator.post("/submit", content=urlencode({"task": "urgent/alarm"}), follow_redirects=False)
    await operator.act("resume-queues", id="work.urgent")
    await operator.sees(response.headers["location"], "expired")
    assert (await worker.stop()).code == 0


async def test_deeply_nested_argument_in_the_form_is_rejected(operator):
    await operator.sees("/submit", "checkout")
    form = {"task": "shop/shop.checkout", "arg.order": "a", "arg.cents": "1", "arg.items": "[" * 200 + "]" * 200}
    assert "nested too deeply" in text_of(await operator.post("/submit", content=urlencode(form)))


async def test_node_that_does_not_reply_is_reported(operator):
    response = await operator.get("/trees", params={"node": EVIL})
    assert "No process on this node replied" in text_of(response)
    assert_harmless(response)


# -- actions


async def test_bulk_action_affects_only_previewed_tasks(up, operator):
    await up.submit(shop.refund, *(f"many-{number}" for number in range(120)), "other-1")
    await operator.sees("/letters?q=many-", "120 found")
    preview = await operator.post("/preview", data={"action": "purge", "scope": "all", "filter": "q=many-&page=2"})
    assert "Purge 120 dead letters" in text_of(preview)
    await up.submit(shop.refund, "many-late")
    await operator.sees("/letters?q=many-", "121 found")
    assert "Done: 120 of 120." in await operator.confirm(preview)
    assert "many-late" in await operator.sees("/letters?q=many-", " 1 found")
    await operator.sees("/letters?q=other-", " 1 found")
    assert '"token"' in await up.process.line("purge dead letter")


async def test_failed_tasks_can_be_replayed_by_argument(up, operator):
    id_, _ = await up.submit(shop.refund, "again-1", "again-10")
    await operator.sees("/tasks?q=again-", "failed 2")
    await operator.sees("/letters?q=again-", "2 found")
    assert "Done: 1 of 1." in await operator.act("replay-tasks", scope="all", filter="q=order%3Dagain-1")
    await operator.sees(f"/task?id={id_}", "Attempt 1 of replay 1")


async def test_replay_preview_leaves_out_a_succeeded_task(up, operator):
    [failed], [succeeded] = await up.submit(shop.refund, "mixed-1"), await up.submit(shop.invoice, "mixed-2")
    await operator.sees(f"/task?id={failed}", "State failed")
    await operator.sees(f"/task?id={succeeded}", "State succeeded")
    preview = text_of(await operator.post("/preview", data={"action": "replay-tasks", "id": [failed, succeeded]}))
    assert "Replay 1 failed task " in preview
    assert f"Left out, not failed (succeeded): {succeeded}" in preview


async def test_queues_page_shows_the_backlog_of_a_limit(up, operator):
    await up.submit(shop.remind, "late", "late", "late")
    page = await operator.sees("/queues", "shop.remind shop 1/h 2 ")
    assert re.search(r"order=late 0 2 \S+ m?s 2 h", page)


async def test_task_in_paused_queue_can_be_found_and_cancelled(up, operator):
    await operator.sees("/queues?all=1", "work.shop.heavy")
    await operator.act("pause-queues", id="work.shop.heavy")
    await operator.sees("/queues", "paused")
    first, second = await up.submit(shop.invoice, "waits-1", "waits-2")
    await operator.sees("/", "work.shop.heavy is paused with 2 tasks queued")
    await operator.sees("/tasks?q=waits-", "queued 2")
    await operator.act("cancel", id=first)
    await operator.act("resume-queues", scope="all")
    await operator.sees(f"/task?id={second}", "State succeeded")
    assert "State cancelled" in await operator.sees(f"/task?id={first}", "No attempt")


async def test_queued_replay_can_be_cancelled(up, operator):
    (id_,) = await up.submit(shop.refund, "mistake")
    await operator.sees("/letters?q=mistake", " 1 found")
    await operator.sees("/queues", "work.shop")
    await operator.act("pause-queues", id="work.shop")
    await operator.act("replay", id=id_)
    await operator.sees(f"/task?id={id_}", "State queued")
    assert "Done: 1 of 1." in await operator.act("cancel", scope="all", filter="q=mistake")
    await operator.act("resume-queues", id="work.shop")
    await operator.sees(f"/task?id={id_}", "No attempt of replay 1")


async def test_executors_are_paused_and_resumed(operator):
    await operator.sees("/workers", "tier-executor-shop")
    await operator.act("pause", scope="all")
    await operator.sees("/workers", "tier-executor-shop paused")
    assert "Done: 1 of 1." in await operator.act("resume", scope="all")


async def test_task_page_shows_the_output_and_stack_of_a_running_task(up, operator):
    (id_,) = await up.submit(shop.export, "<b>May")
    await operator.sees(f"/task?id={id_}", "Output exporting <b>May")
    assert "in export" in await operator.sees(f"/task?id={id_}&stack=1", "sleep_forever")
    await operator.act("cancel", id=id_)
    await operator.sees(f"/task?id={id_}", "State cancelled")
    await operator.sees(f"/task?id={id_}", "exporting <b>May")


async def test_duplicate_task_links_to_the_original(up, operator):
    duplicate = TaskMessage(id="second-1", name="shop.invoice", created=utc_now())
    async with open_store(up.services) as store:
        await store.record(duplicate_result(duplicate, "first-1", utc_now()))
    await operator.sees("/task?id=second-1", "duplicate of first-1")


async def test_lost_node_can_be_forgotten(up, operator):
    async with open_store(up.services) as store:
        record_node(store, "north")
        await operator.sees("/workers", "north lost Forget")
        assert "Done: 1 of 1." in await operator.act("forget-nodes", id="north")
        assert "north" not in [node.name for node in await store.nodes.read([])]


async def test_signal_is_sent_from_the_page_of_a_suspended_task(up, operator):
    [id_] = await up.submit(shop.approve, "a")
    page = await operator.sees(f"/task?id={id_}", "suspended ")
    assert page == Mentions("Send signal", "discount signal pending", "cooling off sleep finished")
    await operator.sees("/tasks?state=waiting", id_)
    await operator.sees("/queues", "1 suspended")
    async with Visitor(up.url) as viewer:
        await viewer.sign_in("vera", f"{TOKEN}!")
        assert "Send signal" not in await viewer.sees(f"/task?id={id_}", "to send a signal")

    form = {"id": id_, "name": "discount"}
    for value, problem in [(EVIL, "must be JSON"), ('"many"', "does not match")]:
        rejected = await operator.post("/task", data={**form, "arg.value": value})
        assert_harmless(rejected)
        assert (rejected.status_code, text_of(rejected)) == (400, Mentions(problem, "Send signal"))
    await operator.post("/task", data={**form, "arg.value": "15"})
    assert await operator.sees(f"/task?id={id_}", "Result 15") == Mentions("discount signal finished")


async def test_override_can_be_set_and_removed(operator):
    await operator.sees("/limits", "shop/shop.remind order 1/h")
    form = {"limit": "shop/shop.remind", "key": EVIL}
    rejected = await operator.post("/limits", data={**form, "action": "set", "at_once": "many"})
    assert (rejected.status_code, text_of(rejected)) == (400, Mentions("at_once", "many"))
    page = await operator.post("/limits", data={**form, "action": "set", "rate": "7/s"})
    assert_harmless(page)
    assert "7/s Remove" in text_of(page)
    assert "No overrides" in text_of(await operator.post("/limits", data={**form, "action": "remove"}))


async def test_key_is_cancelled_after_a_preview(up, operator):
    ids = await up.submit(shop.remind, "a=b/c", "a=b/c")
    async with open_store(up.services) as store:

        async def is_one_waiting() -> bool:
            entries = [await LimitStore(store).entry(id_) for id_ in ids]
            return len(await store.results(ids)) == 1 and entries.count(None) == 1

        await eventually(is_one_waiting, "the first run")
        preview = await operator.post("/limits", data={"action": "cancel", "field": "shop/order", "value": "a=b/c"})
        assert text_of(preview) == Mentions("nothing has changed", "shop/order=a=b/c")
        assert "cancelled: 1." in await operator.confirm(preview)
        assert {result.state for result in await store.results(ids)} == {"succeeded", "cancelled"}


async def test_schedule_can_be_paused_triggered_and_resumed(operator):
    await operator.sees("/schedules", "-02-29 01:30:00")
    await operator.act("pause-schedules", id="shop/report")
    await operator.act("run-schedules", scope="all")
    assert "Berlin paused" in await operator.sees("/schedules", "succeeded")
    await operator.act("resume-schedules", id="shop/report")
    await operator.sees("/schedules", "-02-29 01:30:00")


async def test_invalid_edit_is_rejected_and_preserves_user_input(up, operator):
    (id_,) = await up.submit(shop.refund, "edit-1")
    await operator.sees(f"/letter?id={id_}", "edit-1")
    for args, version, error in (
        ("[1234]", "0.0", "Expected `object`"),
        ('{"order": 1234}', "0.0", ("order", "str")),
        ('{"odrer": "1234"}', "0.0", "odrer"),
        ('{"order": "1234"}', "0.7", "edited concurrently"),
    ):
        page = text_of(await operator.post("/letter", data={"id": id_, "version": version, "args": args}))
        assert page == Mentions(error)
        assert args in page
    await operator.sees(f"/letter?id={id_}", '"order": "edit-1"')


async def test_binary_argument_is_shown_as_size_and_survives_an_edit(up, operator):
    (id_,) = await up.submit(shop.scan, bytes(200 * 1024))
    for path in ("/tasks?name=shop.scan", f"/task?id={id_}", f"/letter?id={id_}"):
        assert "AAAA" not in await operator.sees(path, '"(binary, 200.0 KiB)"')
    args = '{"page": "(binary, 200.0 KiB)", "order": "AAAA"}'
    await operator.post("/letter", data={"id": id_, "version": "0.0", "args": args, "replay": "yes"})
    await operator.sees(f"/task?id={id_}", '"order": "AAAA" } Result "(binary, 20.0 KiB)"')


async def test_flow_page_lists_pending_steps_and_cancels_the_flow(up, operator):
    steps = [shop.invoice.options(on="nowhere").call("a")] * 60
    id_ = await up.submit_flow(gather(steps, into=shop.report.call()))
    page = await operator.sees(f"/flow?id={id_}&page=2", "60 shop.invoice queued")
    assert page == Mentions("0 of 61 steps", "61 shop.report pending", "Page 2 of 2")
    assert "50 shop.invoice" not in page
    assert "Done: 1 of 1." in await operator.act("cancel-flows", id=id_)
    assert "State cancelled" in await operator.sees(f"/flow?id={id_}&page=2", "61 shop.report cancelled")


async def test_flow_page_uses_the_history_after_the_flow_is_gone(up, operator):
    id_ = await up.submit_flow(chain(shop.invoice.call("a"), shop.refund.call("gone")))
    await operator.sees(f"/task?id={id_}", "State failed")
    await operator.sees(f"/flow?id={id_}&state=failed", "no payment for gone Dead letter failed")
    async with open_store(up.services) as store:
        await store.transport.command("expire a flow", "UNLINK", f"fog:flow:{id_}", f"fog:result:{id_}")
    page = await operator.sees(f"/flow?id={id_}", "1 shop.invoice succeeded")
    assert page == Mentions("State failed", "can no longer be resumed")
    assert text_of(await operator.post("/preview", data={"action": "resume-flows", "id": id_})) == Mentions(
        "Resume 0 flows", "expired"
    )


async def test_replaying_a_step_resumes_its_flow(up, operator):
    id_ = await up.submit_flow(chain(shop.refund.call("in-flow"), shop.invoice.call("never")))
    await operator.sees("/letters?q=in-flow", " 1 found")
    await operator.sees("/queues", "work.shop")
    await operator.act("pause-queues", id="work.shop")
    assert "Done: 1 of 1." in await operator.act("replay", id=f"{id_}.1")
    await operator.sees(f"/flow?id={id_}", "State running")
    await operator.act("cancel-flows", id=id_)
    await operator.act("resume-queues", id="work.shop")


async def test_resuming_a_flow_is_logged(up, operator):
    id_ = await up.submit_flow(chain(shop.book.call([1, 2])))
    await operator.sees(f"/flow?id={id_}", "Resume …")
    assert "Done: 1 of 1." in await operator.act("resume-flows", id=id_)
    await operator.sees(f"/flow?id={id_}", "State succeeded")
    await up.process.line(f'"user":"token","action":"resume flow","count":1,"ids":["{id_}"]')


async def test_sentinel_event_appears_on_cluster_page(up, operator):
    await operator.sees("/cluster", "the broker is available")
    change = ClusterChange(what="node_down", on=True, node="rabbit@a", seen_by="rabbit@b", at=datetime.now(UTC))
    async with open_store(up.services) as store:
        await store.notify(EVENTS_CHANNEL, encode(change).decode())
    await operator.sees("/cluster", "rabbit@a: node down began, seen by rabbit@b")


@pytest.mark.slow
async def test_task_history_survives_sigkill_and_restart(tmp_path):
    own = Up(tmp_path)
    try:
        await own.start()
        await own.submit(shop.invoice, "kept")
        async with Visitor(own.url) as visitor:
            await visitor.sign_in()
            await visitor.sees("/tasks?q=kept", "succeeded 1")
        own.process.kill9()
        await own.start()
        async with Visitor(own.url) as visitor:
            await visitor.sign_in()
            await visitor.sees("/tasks?q=kept", "succeeded 1")
            async with visitor.stream("GET", "/", headers={"accept": "text/event-stream"}):
                assert (await own.process.stop()).code == 0
        assert [line for line in own.process.log if line["level"] != "info"] == []
    finally:
        own.fog.clean_up()


async def test_console_starts_without_servers_and_reports_outage(up):
    nowhere = Services(f"amqp://127.0.0.1:{free_port()}", "", f"redis://127.0.0.1:{free_port()}")
    async with Visitor(await start_console(up.fog, services=nowhere)) as visitor:
        await visitor.sign_in()
        assert await visitor.sees("/", "the broker ([bus] url) cannot be reached") == Mentions("[store] url")
        assert {(await visitor.get(f"{page}?id=a")).status_code for page in PAGES} == {200, 404, 503}


# -- permissions


@pytest.mark.parametrize("login", [None, ("vera", f"{TOKEN}!"), ("vera", TOKEN), ("nobody", "")])
async def test_only_operators_can_perform_actions(up, login):
    async with Visitor(up.url) as visitor:
        if login:
            assert (await visitor.sign_in(*login)).is_success == login[1].endswith("!")
        assert ((await visitor.get("/tasks")).url.path == "/tasks") == (login == ("vera", f"{TOKEN}!"))
        assert {(await visitor.post(path, data={"action": "purge"})).status_code for path in POSTS} == {403}


@pytest.mark.parametrize(
    "headers",
    [
        {},
        {"origin": "null"},
        {"origin": "http://evil.example"},
        {"origin": "http://127.0.0.1:1"},
        {"sec-fetch-site": "same-site"},
    ],
)
async def test_forged_request_is_rejected_despite_valid_cookie(operator, headers):
    del operator.headers["origin"]
    assert {(await operator.post(path, headers=headers)).status_code for path in (*POSTS, "/logout")} == {403}


async def test_signing_out_invalidates_cookie(operator):
    assert (await operator.post("/preview", data={"action": "purge"})).status_code == 200
    await operator.post("/logout")
    assert (await operator.post("/preview", data={"action": "purge"})).status_code == 403


@pytest.mark.parametrize("accept", ["text/html", "application/json", "text/event-stream"])
async def test_every_page_requires_a_login(up, accept):
    async with Visitor(up.url) as visitor:
        for path in (*PAGES, "/unknown", "/?token=", "/?token=wrong"):
            async with visitor.stream("GET", path, headers={"accept": accept}) as response:
                assert response.url.path == "/login"


async def test_configured_token_is_not_printed(up):
    assert TOKEN not in await up.process.line("the console is at")


@pytest.fixture(scope="module")
def link(up, tmp_path_factory):
    """Provide the link saved by a second `up` that has no configured logins."""
    fog = Fog(Services("", ""), tmp_path_factory.mktemp("second"))
    try:
        process = fog.start("up", "--memory", RUNTIME_DIR=str(fog.folder))
        line = anyio.run(process.line, "the console is at")
        saved = Path(line.split()[-1])
        assert ("token=" in line, saved.stat().st_mode & 0o777) == (False, 0o600)
        yield saved.read_text().strip()
    finally:
        fog.clean_up()


async def test_login_link_works_despite_other_users_failed_logins(link):
    async with Visitor(link.partition("/?")[0]) as visitor:
        assert 429 in [(await visitor.sign_in("", "wrong")).status_code for _ in range(11)]
        assert (await visitor.get(link)).url.raw_path == b"/"


async def test_subresource_requests_cannot_log_in(link):
    async with Visitor(link.partition("/?")[0]) as visitor:
        assert (await visitor.get(link, headers={"sec-fetch-dest": "image"})).url.path == "/login"


async def test_browser_stays_signed_in_to_two_consoles(link, operator):
    assert (await operator.get(link)).url.path == "/"
    assert (await operator.get("/tasks")).url.path == "/tasks"


async def test_connection_flood_does_not_interrupt_open_stream(up, operator):
    address = ("127.0.0.1", urlsplit(up.url).port)
    async with operator.stream("GET", "/", headers={"accept": "text/event-stream"}) as stream:
        with ExitStack() as stack:
            flood = [stack.enter_context(socket.create_connection(address, 30)) for _ in range(MAX_PENDING + 1)]
            assert await anyio.to_thread.run_sync(flood[0].recv, 1) == b""
            await operator.post("/logout")
        assert await stream.aread()  # Signing out finishes the stream. An aborted one would raise.


async def test_console_serves_https(up, tmp_path):
    authority = make_authority(tmp_path, "ca")
    cert, key = map(str, make_certificate(authority, "console"))
    url = await start_console(up.fog, services=up.services, CONSOLE__CERT_FILE=cert, CONSOLE__KEY_FILE=key)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.load_verify_locations(authority)
    async with Visitor(url.replace("http", "https"), verify=context) as visitor:
        visitor.headers["connection"] = "close"  # The large form must be the first request of its connection.
        await visitor.sign_in()
        assert (await visitor.post("/preview", data={"action": "purge", "unused": "a" * 900_000})).url.path == "/job"


async def test_links_include_prefix_behind_proxy(up):
    settings = {"CONSOLE__URL": "http://ops.example/fog/"}
    async with Visitor(await start_console(up.fog, services=up.services, **settings)) as visitor:
        visitor.headers["origin"] = "http://ops.example"
        for path in (*PAGES, "/fog/tasks"):
            assert (await visitor.get(path)).url.path == "/fog/login"
        page = await visitor.post("/fog/login", data={"password": TOKEN, "next": "/tasks?q=a"})
        assert page.url.raw_path == b"/fog/tasks?q=a"
        assert {link[:5] for link in re.findall(r'(?:href|src|action)="([^"]*)"', page.text)} == {"/fog/", "#main"}


async def test_password_guessing_is_throttled(up):
    async with Visitor(await start_console(up.fog, services=up.services)) as visitor:
        assert [(await visitor.sign_in("", "wrong")).status_code for _ in range(11)] == [403] * 10 + [429]


# -- hostile input


def assert_harmless(response):
    assert response.status_code < 500, response.url
    assert not re.search("<script>|\x1b|\u202e|\"'>", response.text), response.url
    assert "script-src 'self';" in response.headers["content-security-policy"]


async def test_hostile_names_and_arguments_are_shown_as_text(up, operator):
    ids = {"id": EVIL, "causation_id": EVIL, "traceparent": EVIL}
    task = TaskMessage(
        name=EVIL, args=Raw(msgspec.json.encode({EVIL: EVIL})), created=datetime(1, 1, 1, tzinfo=UTC), **ids
    )
    bus, queues = AmqpBus(up.services.amqp_url, name=EVIL), (Queue("events.evil"),)
    await bus.open()
    try:
        await bus.declare(Topology(queues=queues))
        await bus.consume(queues[0].name, print, prefetch=1)
        await bus.publish(TASK_QUEUES, "work.shop", Message(encode(task)))
        await bus.publish(TASK_QUEUES, "work.shop", Message(b"\xff" + EVIL.encode(), message_id="garbage"))
        (raises,) = await up.submit(shop.refund, EVIL)
        async with open_store(up.services) as store:
            now, history = store.clock.now(), HistoryWriter(store, f"{EVIL}/{EVIL}")
            write_beat(store, Heartbeat(node=EVIL, role=EVIL, at=now, clock_skew_s=99), 60)
            await store.history.append(b"\xc1 no chunk")
            history.add(task, EVIL, "retrying", now, now)
            await history.write()
        singles = [f"/{page}?id={quote(id_)}" for page in ("task", "letter") for id_ in (EVIL, raises)]
        for path in ("/tasks", "/letters", "/queues", "/workers", "/messaging", *singles, "/letter?id=garbage", "/"):
            await operator.sees(path, "<script>alert(1)")
            assert_harmless(response := await operator.get(path))
            assert response.status_code == 200
        assert "Done: 1 of 1." in await operator.act("purge", id=quote(EVIL))
    finally:
        await bus.close()


@pytest.mark.parametrize(
    "value",
    [EVIL, "\0", "-1", "9" * 5000, "[", b"\xff\xed\xa0\x80", "0001-01-01", "//evil.example"],
    ids=lambda value: ascii(value)[:20],
)
async def test_hostile_queries_and_forms_cause_no_server_error(operator, value):
    everything = dict.fromkeys((*KEYS, "args", "version", "filter", "arg.order", "arg.cents", "arg.items"), value)
    for page in (*PAGES, "/login"):
        assert_harmless(
            await operator.get(f"{page}?{urlencode(dict.fromkeys(('id', 'task', 'next', 'window'), value))}")
        )
    for page, key in ((page, key) for page in ("/tasks", "/letters", "/flow", "/timeline", "/node") for key in KEYS):
        flow = {"id": "a.flow"} if page == "/flow" else {}
        assert_harmless(await operator.get(f"{page}?{urlencode(flow | {key: value})}"))
    forms = [(path, everything) for path in POSTS]
    forms += [("/submit", {**everything, "task": "shop/shop.checkout"}), ("/login", {"password": TOKEN, "next": value})]
    limit = {"limit": "shop/shop.remind", "field": "shop/order"}
    forms += [
        ("/limits", {"action": action, **limit, key: value})
        for action in ("set", "remove", "cancel")
        for key in ("limit", "key", "rate", "at_once", "weight", "field", "value")
    ]
    forms += [
        ("/preview", {"action": name, "id": value, "filter": value, "scope": scope})
        for name in ACTIONS
        for scope in ("", "all")
    ]
    for path, form in forms:
        assert_harmless(await operator.post(path, content=urlencode(form)))


@pytest.mark.parametrize(
    "path",
    [
        "/static/../site.py",
        "/static/%2e%2e/site.py",
        "/static//etc/passwd",
        "/static/%00",
        "/static/" + "a" * 300,
        "//x/",
        "/%ff",
    ],
)
async def test_path_traversal_is_blocked(up, operator, path):
    headers = "Host: {host}\r\nCookie: {cookie}".format_map(operator.build_request("GET", "/").headers)

    def ask():  # uses a raw socket, because an HTTP client would normalize the path
        with socket.create_connection(("127.0.0.1", urlsplit(up.url).port), timeout=30) as raw:
            raw.sendall(f"GET {path} HTTP/1.1\r\n{headers}\r\n\r\n".encode())
            return raw.recv(12)

    assert await anyio.to_thread.run_sync(ask) == b"HTTP/1.1 404"


async def test_oversized_body_is_rejected(operator):
    assert {(await operator.post(path, content=b"a" * (2**20 + 1))).status_code for path in (*POSTS, "/login")} == {413}
