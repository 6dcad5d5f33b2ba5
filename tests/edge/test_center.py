"""Test the operations between an edge site and the center that need a connection."""

from __future__ import annotations

import anyio
import pytest

from fogactors import TaskQueue, chain, gather
from fogactors.edge.client import SiteTracker
from fogactors.errors import BusUnavailable, NoSuchService, RemoteError, ResultTimeout, StoreUnavailable, TaskCancelled
from fogactors.features.client import CLIENT_HOOKS
from fogactors.wire.topology import TASK_QUEUES
from tests.edge.network import Network
from tests.support.errors import raises
from tests.support.polling import TIMEOUT_S, eventually

pytestmark = [pytest.mark.system, pytest.mark.asyncio]


async def invert(number: float) -> float:
    return 1 / number


async def test_operations_that_need_center_fail_while_offline(tmp_path):
    async with Network.open(tmp_path, online=False) as net, net.running_site():
        handle, flow = await net.echo.submit(1), chain(net.echo.call(1), net.echo)
        for operation in (handle.cancel, net.hub.nodes, flow.submit, net.hub.schedules.list):
            with raises(StoreUnavailable, "uplink of site north is down"):
                await operation()
        for operation in (handle.status, lambda: net.hub.rpc(invert).call(2)):
            with raises(BusUnavailable, "uplink of site north is down"):
                await operation()


async def test_result_timeout_mentions_uplink(tmp_path):
    async with Network.open(tmp_path, online=False) as net, net.running_site():
        handle = await net.echo.submit(1)

        async def mentions_uplink() -> bool:
            with pytest.raises(ResultTimeout) as raised:
                await handle.result(0.2)
            return "uplink of site north is down" in str(raised.value)

        await eventually(mentions_uplink)


async def test_site_cancels_running_central_task(tmp_path):
    async with Network.open(tmp_path) as net:
        hang = net.hub.task(name="hang")(_hang(net.ran))
        async with net.worker(), net.running_site():
            handle = await hang.submit()
            await eventually(lambda: net.ran == ["started"])
            await handle.cancel()
            await eventually(lambda: net.ran == ["started", "stopped"])
            with pytest.raises(TaskCancelled):
                await handle.result(TIMEOUT_S)


def _hang(log: list[str]):
    async def hang() -> None:
        log.append("started")
        try:
            await anyio.sleep_forever()
        finally:
            log.append("stopped")

    return hang


async def test_cancel_by_id_reaches_forwarded_and_waiting_tasks(tmp_path):
    async with Network.open(tmp_path) as net, net.running_site() as site:
        tracker = SiteTracker(site.program.clients.bus, site.program.clients.store, CLIENT_HOOKS)
        forwarded = await net.echo.submit(1)
        await net.drain()
        await tracker.cancel(forwarded.id, wait_s=0)
        assert forwarded in await net.center.clients.store.cancelled()
        await net.disconnect()
        with raises(StoreUnavailable, "may run if it has been forwarded"):
            await tracker.cancel((await net.echo.submit(2)).id, wait_s=0)
        await net.drain()
        assert [task.id for task in net.queued()] == [forwarded]


async def test_no_copy_of_cancelled_task_is_forwarded(tmp_path):
    async with Network.open(tmp_path, online=False) as net, net.running_site() as site:
        cancelled, broker = await net.echo.submit(1), site.backlog.broker
        [(_, key, message)] = [each for each in broker.undelivered() if each[0] == "work.hub"]
        broker.publish(TASK_QUEUES, key, message, mandatory=True)  # A client resends an unconfirmed message.
        kept = await net.echo.submit(2)
        with pytest.raises(StoreUnavailable):
            await SiteTracker(site.program.clients.bus, site.program.clients.store, CLIENT_HOOKS).cancel(
                cancelled.id, wait_s=0
            )
        await net.drain()
        assert [task.id for task in net.queued()] == [kept]


async def test_task_queue_at_site_uses_central_store(tmp_path):
    async with (
        Network.open(tmp_path) as net,
        net.running_site(),
        TaskQueue(net.hub.url, "research.tasks", store=net.hub.store) as queue,
    ):
        handle = await queue.submit("search", {"query": "fog"})
        await handle.cancel()
        assert handle in await net.center.clients.store.cancelled()


async def test_site_submits_central_flow(tmp_path):
    async with Network.open(tmp_path) as net, net.worker(), net.running_site():
        flow = gather([chain(net.echo.call(1), net.echo.options(on="center")), net.echo.call(2)])
        assert await (await flow.submit()).result(TIMEOUT_S) == [1, 2]


async def test_site_calls_central_function(tmp_path):
    async with Network.open(tmp_path) as net, net.running_site():
        function = net.hub.rpc(invert)
        with raises(NoSuchService, "center"):
            await function.call(2)
        async with net.worker():
            assert await function.call(2) == 0.5
            with raises(RemoteError, "ZeroDivisionError"):
                await function.call(0)


async def test_central_task_waits_for_its_site(tmp_path):
    async with Network.open(tmp_path, online=False) as net, net.cams, net.running_site():
        await net.look.submit("anywhere")
        await net.look.options(on="south").submit("south")
        handle = await net.look.options(on="north").submit("north")
        await net.connect()
        assert await handle.result(TIMEOUT_S) == "north"
        consumed = {queue for queue, _ in net.broker.consumers() if queue.startswith("work.")}
        assert all("@north" in queue for queue in consumed)


async def test_central_task_keeps_running_through_outage(tmp_path):
    async with Network.open(tmp_path) as net:
        proceed = anyio.Event()

        @net.cams.task(name="wait", on="north")
        async def wait() -> None:
            net.ran.append("started")
            await proceed.wait()

        async with net.cams, net.running_site():
            handle = await wait.submit()
            await eventually(lambda: net.ran)
            await net.disconnect()
            await net.connect()
            proceed.set()
            await handle.result(TIMEOUT_S)
            assert net.ran == ["started"]


async def test_center_lists_site_with_its_uplink(tmp_path):
    async with Network.open(tmp_path) as net, net.running_site():

        async def is_listed() -> bool:
            beats = await net.center.clients.store.heartbeats()
            return any(each.node == "north" and each.uplink and each.uplink.is_connected for each in beats)

        await eventually(is_listed)
