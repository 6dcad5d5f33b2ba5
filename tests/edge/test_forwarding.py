"""Test how an edge site stores and forwards tasks and events."""

from __future__ import annotations

import os
from contextlib import AsyncExitStack
from datetime import datetime
from unittest.mock import patch

import anyio
import anyio.lowlevel
import pytest
from msgspec.structs import replace

from fogactors import Event, File, Service
from fogactors.bus.base import Message
from fogactors.edge.backlog import count_stranded
from fogactors.edge.gateway.peer import SitePeer
from fogactors.edge.operator import enrollment
from fogactors.edge.protocol import UploadRequest
from fogactors.edge.site import UplinkProblem
from fogactors.edge.uplink import MIN_WINDOW, TARGET_DELAY_S, Window
from fogactors.embedded.broker.queue import IN_MEMORY
from fogactors.embedded.journal import Journal
from fogactors.embedded.store.registry import embedded_store
from fogactors.errors import QueueFull, TaskExpired, TaskFailed
from fogactors.features.deadletters.replay import replay_of
from fogactors.features.deadletters.store import DeadLetterIndex
from fogactors.runtime.config.tables import EventsSettings
from fogactors.runtime.connect import create_submitter, routes_of
from fogactors.store.results import result_key
from fogactors.store.sites import SUBSCRIPTIONS
from fogactors.wire.codec import decode
from fogactors.wire.messages import DeadLetter
from fogactors.wire.topology import DLQ_STREAM, EVENTS, TASK_QUEUES, Binding, Queue, Topology, work_policy
from tests.edge.network import Network
from tests.support.errors import Mentions, raises
from tests.support.machine import Machine
from tests.support.polling import TIMEOUT_S, eventually
from tests.tasks.payloads.support import clear_cache, data

pytestmark = [pytest.mark.system, pytest.mark.asyncio]


async def test_task_submitted_offline_returns_result_after_reconnect(tmp_path):
    async with Network.open(tmp_path, online=False) as net, net.worker(), net.running_site():
        handle = await net.echo.submit(7)
        await net.connect()
        assert await handle.result(TIMEOUT_S) == 7


@pytest.mark.parametrize("iterations", range(8))
async def test_tasks_keep_their_order_after_a_failed_upload(tmp_path, iterations):
    async with Network.open(tmp_path, online=False) as net, net.running_site():
        net.fail_next_upload(lambda: net.echo.submit(2), iterations)
        first = await net.echo.submit(1)
        await net.drain()
        assert [task.id == first.id for task in net.queued()] == [True, False]


@pytest.mark.slow
@pytest.mark.parametrize("iterations", range(8))
async def test_events_keep_their_order_after_a_failed_upload(tmp_path, iterations):
    async with Network.open(tmp_path, online=False) as net:

        @net.hub.on("door.front.opened")
        async def note(event: Event[int]) -> None:
            net.ran.append(event.data)

        async with net.worker(), net.running_site(events=("#",)):
            net.fail_next_upload(lambda: net.hub.publish("door.front.opened", 2), iterations)
            await net.hub.publish("door.front.opened", 1)
            await net.drain()
            await eventually(lambda: len(net.ran) == 2, "both events")
            assert net.ran == [1, 2]


@pytest.mark.parametrize("size_mb", [0.001, 2.5])
async def test_file_submitted_offline_returns_a_file(tmp_path, size_mb):
    async with Network.open(tmp_path, online=False) as net:

        @net.hub.task(name="reverse")
        async def reverse(source: File) -> File:
            return File.from_bytes(source.path.read_bytes()[::-1], source.name)

        content = data(size_mb)
        async with net.worker(), net.running_site():
            handle = await reverse.submit(File.from_bytes(content, "a.bin"))
            clear_cache()
            await net.connect()
            await handle.outcome(TIMEOUT_S)
            clear_cache()
            assert (await handle.result(TIMEOUT_S)).path.read_bytes() == content[::-1]


async def test_event_with_a_payload_reaches_its_handler_with_its_origin(tmp_path):
    async with Network.open(tmp_path) as net:

        @net.hub.on("camera.frame")
        async def save(event: Event[bytes]) -> None:
            net.ran.append((event.origin, event.data))

        async with net.worker(), net.running_site(events=("#",)):
            await net.hub.publish("camera.frame", content := data(2))
            await eventually(lambda: net.ran)
            assert net.ran == [("north", content)]


@pytest.mark.slow
@pytest.mark.parametrize("size_mb", [0.5, 2])
async def test_interrupted_upload_resumes(tmp_path, size_mb):
    async with Network.open(tmp_path, online=False) as net, net.running_site():
        await net.echo.submit(content := data(size_mb / 2).hex(" "))
        uploaded, upload = list[int](), SitePeer.upload

        async def cut_halfway(peer: SitePeer, request: UploadRequest) -> int:
            if sum(uploaded) < request.blob.size / 2 <= sum(uploaded) + len(request.data):
                net.proxy.cut()
            uploaded.append(len(request.data))
            return await upload(peer, request)

        with patch.object(SitePeer, "upload", cut_halfway):
            await net.drain()
        assert len(net.queued()) == 1
        assert uploaded.count(0) == 2  # Each attempt starts by asking where to resume.
        assert sum(uploaded) < 1.4 * len(content)


async def test_tasks_with_files_keep_their_order_and_share_round_trips(tmp_path):
    async with Network.open(tmp_path, online=False) as net:

        @net.hub.task(name="keep")
        async def keep(source: File) -> None: ...

        async with net.running_site() as site:
            sizes = [300_000 if number % 10 == 0 else 100 for number in range(40)]
            handles = [await keep.submit(File.from_bytes(os.urandom(size), "a")) for size in sizes]
            send, batches = site.sender.send, []
            site.sender.send = lambda outgoing, *args: batches.append(len(outgoing)) or send(outgoing, *args)
            await net.drain()
        assert [each.id for each in net.queued()] == [each.id for each in handles]
        assert max(batches) > 1


async def test_urgent_task_overtakes_an_upload(tmp_path):
    async with Network.open(tmp_path) as net, net.running_site():
        proceed, upload = anyio.Event(), SitePeer.upload

        async def stall(peer: SitePeer, request: UploadRequest) -> int:
            if request.data:
                net.ran.append("uploading")
                await proceed.wait()
            return await upload(peer, request)

        with patch.object(SitePeer, "upload", stall):
            await net.echo.options(priority="low").submit(data(1).hex())
            await eventually(lambda: net.ran)
            await net.echo.options(priority="high").submit("alarm")
            await eventually(lambda: net.queued("work.hub.high"))
            proceed.set()
        await net.drain()
        assert len(net.queued("work.hub.low")) == 1


@pytest.mark.slow
async def test_backlog_keeps_ids_and_order_across_restart(tmp_path):
    async with Network.open(tmp_path, online=False) as net:
        async with net.running_site() as site:
            ids = await net.hub.submit_many(net.echo.call(n) for n in range(IN_MEMORY + 500))
            size = site.backlog.size
        async with net.running_site() as site:
            assert site.backlog.size == size > 0
            await net.drain()
            assert site.backlog.size == 0
        assert [task.id for task in net.queued()] == ids


@pytest.mark.parametrize(("local", "services", "count"), [((), (), 2), (("hub",), (), 0), ((), ("hub",), 0)])
async def test_only_forwarded_tasks_are_stranded_without_uplink(tmp_path, local, services, count):
    async with Network.open(tmp_path, online=False) as net, net.running_site(local=local):
        await net.hub.submit_many(net.echo.call(n) for n in range(2))
    for running in (services, ()):  # If the first call finds no backlog, it removes the edge site marker.
        async with Journal.open(tmp_path) as journal:
            assert count_stranded(journal, running) == count


async def test_high_priority_overtakes_backlog(tmp_path):
    async with Network.open(tmp_path, online=False) as net, net.running_site():
        net.broker.declare(Topology(queues=(Queue("all"),), bindings=(Binding(TASK_QUEUES, "#", "all"),)))
        for priority in ("low", "normal", "high"):
            await net.hub.submit_many(net.echo.options(priority=priority).call(n) for n in range(100))
        await net.drain()
        assert [task.priority for task in net.queued("all")] == ["high"] * 100 + ["normal"] * 100 + ["low"] * 100


async def test_tasks_of_local_services_are_not_forwarded(tmp_path):
    async with Network.open(tmp_path) as net, net.running_site(local=("hub",)) as site:
        await net.echo.submit(1)
        await net.drain()
        assert (site.backlog.broker.depths()["work.hub"].ready, net.queued()) == (1, [])


async def test_only_selected_events_are_forwarded(tmp_path):
    async with Network.open(tmp_path, online=False) as net:
        net.broker.declare(Topology(queues=(Queue("all"),), bindings=(Binding(EVENTS, "#", "all"),)))
        for pattern in ("door.*.opened", "door.*.closed"):
            async with net.running_site(events=(pattern,)):
                await net.hub.publish("door.front.opened")
                await net.hub.publish("door.front.closed")
                await net.drain()
        keys = [key for queue, key, _ in net.broker.undelivered() if queue == "all"]
        assert keys == ["door.front.opened", "door.front.closed"]


@pytest.mark.parametrize("has_expired", [False, True])
async def test_unconfirmed_task_is_kept_and_has_one_outcome(tmp_path, has_expired):
    async with Network.open(tmp_path) as net, net.worker(), net.running_site() as site:
        await net.echo.submit("first")
        await net.drain()
        net.proxy.half_open()
        handle = await net.echo.submit("unconfirmed")
        await eventually(lambda: net.center.clients.store.result(f"{handle.id}@north"))
        await net.disconnect()
        assert site.backlog.report().messages == 1
        if has_expired:
            embedded_store(net.center.settings.store.url).execute("DEL", result_key(f"{handle.id}@north"))
        await net.drain()
        await eventually(lambda: not (net.queued() or net.broker.depths()["work.hub"].unsettled))
        assert net.ran == ["first", "unconfirmed"]


async def test_missing_queue_pauses_only_its_own_tasks(tmp_path):
    async with Network.open(tmp_path) as net, net.running_site():
        other = Service("other", url=net.hub.url, store=net.hub.store)
        task = other.task(name="echo", priority="high")(net.echo.fn)
        async with other:
            ids = await other.submit_many(task.call(n) for n in range(50))
        await eventually(lambda: net.report.error == Mentions("work.other.high", "no such queue"))
        await net.echo.submit(1)
        await eventually(net.queued)
        net.broker.declare(routes_of(net.center.settings, "other").topology)
        await net.drain()
        assert [task.id for task in net.queued("work.other.high")] == ids


async def test_full_queue_pauses_forwarding_and_keeps_order(tmp_path):
    async with Network.open(tmp_path, online=False) as net, net.running_site() as site:
        net.broker.delete_queue("work.hub")
        binding = Binding(TASK_QUEUES, "work.hub", "work.hub")
        net.broker.declare(Topology(queues=(Queue("work.hub", policy=work_policy(60)),), bindings=(binding,)))
        ids = await net.hub.submit_many(net.echo.call(n) for n in range(100))
        await net.connect()
        queue = site.backlog.broker.queue("work.hub")
        await eventually(lambda: net.report.error == Mentions("work.hub", "full") and not queue.unsettled)
        first = net.queued()
        net.broker.queue("work.hub").purge()
        await net.drain()
        assert [task.id for task in first + net.queued()] == ids


async def test_rotated_token_is_reported_and_loses_nothing(tmp_path):
    async with Network.open(tmp_path) as net:
        async with net.running_site():
            found = await enrollment.find_site(net.admin, "north")
            net.token = await enrollment.issue_token(net.admin, found, [f"127.0.0.1:{net.proxy.port}"])
            await eventually(lambda: net.report.error == Mentions("token was rotated"))
            await net.echo.submit(1)
        async with net.running_site():
            await net.drain()
        assert len(net.queued()) == 1


async def test_missing_grant_pauses_forwarding(tmp_path):
    async with Network.open(tmp_path) as net:
        found, sites = await enrollment.find_site(net.admin, "north"), net.admin.store.sites
        await sites.write(replace(found, submits=("other",)))
        async with net.running_site():
            await net.echo.submit(1)
            fix = "fogactors site update north --submits other --submits hub"
            await eventually(lambda: net.report.error == Mentions(fix))
            assert net.queued() == []
            await sites.write(found)
            await net.drain()
        assert len(net.queued()) == 1


async def test_malformed_message_is_dead_lettered_at_site(tmp_path):
    async with Network.open(tmp_path) as net, net.running_site() as site:
        site.backlog.broker.publish(TASK_QUEUES, "work.hub", Message(b"\xff", message_id="bad"), mandatory=True)
        handle = await net.echo.submit(1)
        await net.drain()
        await eventually(lambda: DeadLetterIndex(site.program.clients.store).get("bad"))
        assert [task.id for task in net.queued()] == [handle]


async def test_task_too_large_for_center_fails_at_site(tmp_path, monkeypatch):
    async with Network.open(tmp_path, online=False) as net, net.running_site():
        large, small = await net.echo.submit("x" * 50_000), await net.echo.submit(1)
        monkeypatch.setattr("fogactors.edge.gateway.peer.MAX_BODY_BYTES", 10_000)
        await net.drain()
        with raises(TaskFailed, "MessageTooLarge"):
            await large.result(TIMEOUT_S)
        assert [task.id for task in net.queued()] == [small]


async def test_replayed_dead_letter_is_forwarded(tmp_path, monkeypatch):
    async with Network.open(tmp_path, online=False) as net, net.worker(), net.running_site() as site:
        handle, clients = await net.echo.submit("x" * 50_000), site.program.clients
        with monkeypatch.context() as patched:
            patched.setattr("fogactors.edge.gateway.peer.MAX_BODY_BYTES", 10_000)
            await net.drain()
        await eventually(lambda: DeadLetterIndex(clients.store).get(handle.id))
        replay = replay_of(decode(site.backlog.broker.read(DLQ_STREAM)[0].body, DeadLetter))
        await clients.bus.publish(replay.exchange, replay.key, replay.message)
        await eventually(lambda: net.ran == ["x" * 50_000])


async def test_flapping_link_is_logged_once(tmp_path):
    async with Network.open(tmp_path) as net, net.running_site():
        for _ in range(2):
            await eventually(lambda: net.report.is_connected)
            await net.disconnect()
            await eventually(lambda: not net.report.is_connected)
            await net.connect()
        await eventually(lambda: net.report.is_connected)
        assert sum("cannot connect" in each.error for each in net.recorder.of(UplinkProblem)) == 1


# -- idempotency


@pytest.mark.parametrize("options", [{"idempotency_key": "order-7"}, {"unique": "args", "unique_until": "finished"}])
async def test_duplicates_in_backlog_share_one_result(tmp_path, options):
    async with Network.open(tmp_path, online=False) as net, net.worker(), net.running_site():
        handles = await net.hub.submit_many(net.echo.options(**options).call(7) for _ in range(30))
        await net.drain()
        assert [await each.result(TIMEOUT_S) for each in handles] == [7] * 30
        assert net.ran == [7]


@pytest.mark.parametrize("options", [{"idempotency_key": "order-7"}, {"unique": "args", "unique_until": "finished"}])
async def test_key_does_not_reveal_the_task_of_a_central_submitter(tmp_path, options):
    async with Network.open(tmp_path) as net, net.running_site():
        task, clients = net.echo.options(**options), net.center.clients
        await create_submitter(clients.settings, await clients.open_bus(), clients.store, "hub").submit(task, 1)
        await task.submit(1)
        await net.drain()
        assert [task.site for task in net.queued()] == [None, "north"]


async def test_unique_task_can_be_submitted_again_after_it_has_finished(tmp_path):
    async with Network.open(tmp_path) as net, net.worker(), net.running_site():
        for _ in range(2):
            await (await net.echo.options(unique="args", unique_until="finished").submit(7)).result(TIMEOUT_S)
        assert net.ran == [7, 7]


async def test_full_central_store_pauses_forwarding(tmp_path):
    async with Network.open(tmp_path) as net, net.running_site():
        keyspace = embedded_store(net.center.settings.store.url)
        keyspace.full = True
        ids = [await net.echo.options(unique="args", unique_until="finished").submit(1), await net.echo.submit(2)]
        await eventually(lambda: net.report.error == Mentions("central store", "full"))
        keyspace.full = False
        await net.drain()
        assert [task.id for task in net.queued()] == ids


# -- events


async def test_events_wait_for_a_full_queue_that_has_a_consumer(tmp_path):
    async with Network.open(tmp_path, online=False, events=EventsSettings(max_length=20)) as net:
        proceed = anyio.Event()

        @net.hub.on("door.*.opened")
        async def count(event: Event[int]) -> None:
            await proceed.wait()
            net.ran.append(event.data)

        async with net.worker(), net.running_site(events=("#",)):
            for number in range(100):
                await net.hub.publish("door.front.opened", number)
            await net.connect()
            await eventually(lambda: net.report.error == Mentions("is full", "handler is slow"))
            proceed.set()
            await eventually(lambda: len(net.ran) == 100)
            assert (net.ran, net.report.displaced) == (list(range(100)), 0)


@pytest.mark.parametrize("has_consumer", [True, False])
async def test_events_that_overflow_a_central_queue_are_counted(tmp_path, monkeypatch, has_consumer):
    monkeypatch.setattr("fogactors.edge.gateway.submissions.PAUSE_S", 0.1)
    events = EventsSettings(max_length=20, overflow="drop-head")
    async with Network.open(tmp_path, events=events) as net, AsyncExitStack() as worker:
        proceed = anyio.Event()

        @net.hub.on("door.*.opened")
        async def count(event: Event[int]) -> None:
            await proceed.wait()

        await worker.enter_async_context(net.worker())
        await eventually(lambda: net.center.clients.store.members(SUBSCRIPTIONS))
        if not has_consumer:
            await worker.aclose()
        async with net.running_site(events=("#",)):
            for number in range(100):
                await net.hub.publish("door.front.opened", number)
            await net.drain()
            await eventually(lambda: net.report.displaced >= 70)
        proceed.set()


async def test_events_for_a_stopped_handler_wait_at_the_site(tmp_path, monkeypatch):
    monkeypatch.setattr("fogactors.edge.gateway.submissions.EVENTS_HEADROOM", 20)
    async with Network.open(tmp_path, online=False, events=EventsSettings(max_length=20)) as net:

        @net.hub.on("door.*.opened")
        async def count(event: Event[int]) -> None: ...

        async with net.worker():
            await eventually(lambda: net.center.clients.store.members(SUBSCRIPTIONS))
        async with net.running_site(events=("#",)):
            for number in range(100):
                await net.hub.publish("door.front.opened", number)
            await net.connect()
            await eventually(lambda: net.report.error == Mentions("is full", "remove-group"))
            assert net.report.displaced == 0


# -- budget


async def test_full_backlog_rejects_and_counts_new_tasks(tmp_path):
    async with Network.open(tmp_path, online=False) as net, net.running_site(budget_mb=0.1) as site:
        ids = [await net.echo.submit("x" * 30_000) for _ in range(3)]
        with raises(QueueFull, "backlog"):
            await net.echo.submit("x" * 30_000)
        assert site.backlog.report().rejected == 1
        await net.drain()
        assert [task.id for task in net.queued()] == ids
        await net.echo.submit("x" * 30_000)


async def test_drop_oldest_expires_and_counts_old_tasks(tmp_path):
    options = {"budget_mb": 0.1, "overflow": "drop-oldest"}
    async with Network.open(tmp_path, online=False) as net, net.running_site(**options):
        handles = [await net.echo.submit("x" * 30_000) for _ in range(5)]
        await eventually(lambda: net.report.dropped == 2)
        with raises(TaskExpired, "budget_mb"):
            await handles[0].result(TIMEOUT_S)
        await net.drain()
        assert [task.id for task in net.queued()] == handles[2:]


async def test_full_backlog_drops_the_lowest_priority_first(tmp_path):
    options = {"budget_mb": 0.1, "overflow": "drop-oldest"}
    async with Network.open(tmp_path, online=False) as net, net.running_site(**options):
        priorities = ("high", "normal", "low", "low", "normal", "high")
        handles = [await net.echo.options(priority=each).submit("x" * 30_000) for each in priorities]
        await eventually(lambda: net.report.dropped == 3)
        await net.drain()
        kept = [task.id for queue in ("work.hub.high", "work.hub", "work.hub.low") for task in net.queued(queue)]
        assert kept == [handles[0], handles[5], handles[4]]


@pytest.mark.parametrize("overflow", ["reject", "drop-oldest"])
async def test_full_backlog_frees_the_space_of_expired_tasks(tmp_path, machine, overflow):
    async with Network.open(tmp_path, online=False) as net, net.running_site(budget_mb=0.1, overflow=overflow) as site:
        tasks = (net.echo, net.echo.options(deadline_s=600), net.echo.options(deadline_s=6000))
        first, expired, last = [await task.submit("x" * 30_000) for task in tasks]
        machine.sleep(700)
        await eventually(lambda: site.backlog.report().messages == 2)
        with raises(TaskExpired, "deadline", "uplink"):
            await expired.result(TIMEOUT_S)
        added = await net.echo.submit("x" * 30_000)
        await net.drain()
        assert [task.id for task in net.queued()] == [first, last, added]
        assert (site.backlog.size, site.backlog.dropped) == (0, 0)


async def test_expired_tasks_are_removed_from_a_backlog_on_disk(tmp_path, machine):
    async with Network.open(tmp_path, online=False) as net:
        tasks = (net.echo, net.echo.options(deadline_s=600))
        async with net.running_site() as site:
            ids = await net.hub.submit_many(tasks[n % 10 == 0].call(n) for n in range(IN_MEMORY + 500))
            budget_mb = site.backlog.size / 2**20
        machine.sleep(700)
        async with net.running_site(budget_mb=budget_mb) as site:
            kept = [each for n, each in enumerate(ids) if n % 10]
            await eventually(lambda: site.backlog.report().messages == len(kept))
            await net.drain()
        assert [task.id for task in net.queued()] == kept


async def test_full_backlog_does_not_block_local_event_handlers(tmp_path):
    async with Network.open(tmp_path, online=False) as net, net.running_site(budget_mb=0.01, events=("#",)) as site:
        site.backlog.broker.declare(Topology(queues=(Queue("all"),), bindings=(Binding(EVENTS, "#", "all"),)))
        with pytest.raises(QueueFull):
            await net.hub.publish("door.front.opened", "x" * 30_000)
        assert site.backlog.broker.depths()["all"].ready == 1


async def test_purge_frees_budget(tmp_path):
    async with Network.open(tmp_path, online=False) as net, net.running_site() as site:
        await net.echo.submit(1)
        site.backlog.broker.queue("work.hub").purge()
        assert site.backlog.size == 0


# -- clock


async def test_delayed_task_waits_at_center(tmp_path):
    async with Network.open(tmp_path) as net, net.worker(), net.running_site():
        handle = await net.echo.options(delay_s=5000).submit(1)
        await eventually(lambda: net.queued("retry.4096"))

        async def is_scheduled() -> bool:
            return (await handle.status()).state == "scheduled"

        await eventually(is_scheduled)


async def drain_with_correct_clock(net: Network, machine: Machine) -> None:
    machine.error_s = 0
    await net.drain()


def assert_near(actual: datetime, expected_s: float) -> None:
    assert actual.timestamp() == pytest.approx(expected_s, abs=60)


async def test_clock_step_corrects_only_earlier_tasks_after_restart(tmp_path, machine):
    async with Network.open(tmp_path, online=False) as net:
        machine.error_s = -86_400
        async with net.running_site():
            await net.echo.options(deadline_s=600).submit("before")
            machine.error_s = 0  # The client does not notice this step.
            await net.echo.options(deadline_s=600).submit("after")
        async with net.running_site():
            await net.drain()
        before, after = net.queued()
        assert_near(before.deadline, machine.unix_time() + 600)
        assert_near(after.deadline, machine.unix_time() + 600)


async def test_correction_after_a_reboot_does_not_shift_the_times_of_the_previous_boot(tmp_path, machine):
    async with Network.open(tmp_path, online=False) as net:
        async with net.running_site():
            await net.echo.options(deadline_s=600).submit(1)
        submitted = machine.unix_time()
        machine.reboot(downtime_s=3600, error_s=-6 * 3600)
        async with net.running_site():
            await drain_with_correct_clock(net, machine)
        assert_near(net.queued()[0].deadline, submitted + 600)


async def test_task_keeps_its_deadline_if_the_clock_error_is_unknown(tmp_path, machine):
    async with Network.open(tmp_path, online=False) as net:
        machine.error_s = -machine.unix_time() + 86_400
        async with net.running_site():
            await net.echo.options(deadline_s=600).submit(1)
        machine.reboot(downtime_s=0)
        async with net.running_site():
            await net.drain()
        assert_near(net.queued()[0].deadline, machine.unix_time() + 600)


# -- window


@pytest.mark.parametrize(("round_trip_s", "bytes_per_s"), [(0.1, 1_250_000), (0.6, 250_000), (0.05, 16_000)])
async def test_window_fills_link_with_bounded_delay(round_trip_s, bytes_per_s):
    window = Window(base_s=round_trip_s)
    for _ in range(100):
        window.confirmed(window.limit // 4, max(round_trip_s, window.limit / bytes_per_s), has_backlog=True)
    assert window.limit / bytes_per_s == pytest.approx(round_trip_s + TARGET_DELAY_S, rel=0.05)


async def test_window_serves_waiting_senders_in_order():
    window, order = Window(), []

    async def send(number: int) -> None:
        async with window.sending(10_000, 1):
            order.append(number)
            await anyio.lowlevel.checkpoint()
        if number < 5:
            tasks.start_soon(send, number + 5)

    async with anyio.create_task_group() as tasks:
        for number in range(5):
            tasks.start_soon(send, number)
    assert order == list(range(10))


async def test_trickle_does_not_enlarge_window():
    window = Window()
    for _ in range(100):
        window.confirmed(300, 0.1, has_backlog=False)
    assert window.limit == MIN_WINDOW
