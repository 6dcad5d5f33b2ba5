"""Test the results, cancellations, flows and calls of an edge site."""

from __future__ import annotations

import anyio
import pytest

from fogactors import Context, TaskQueue, chain, gather
from fogactors.edge.client import SiteTracker
from fogactors.errors import (
    BusUnavailable,
    NoSuchService,
    RemoteError,
    ResultExpired,
    ResultTimeout,
    TaskCancelled,
    UsageError,
)
from fogactors.features.client import CLIENT_HOOKS
from fogactors.wire.topology import TASK_QUEUES
from tests.edge.network import Network
from tests.support.errors import Mentions, raises
from tests.support.polling import TIMEOUT_S, eventually
from tests.tasks.payloads.support import data

pytestmark = [pytest.mark.system, pytest.mark.asyncio]


async def invert(number: float) -> float:
    return 1 / number


async def test_operations_that_need_center_fail_while_offline(tmp_path):
    async with Network.open(tmp_path, online=False) as net, net.running_site():
        handle = await net.echo.submit(1)
        for operation in (handle.status, lambda: net.hub.rpc(invert).call(2)):
            with raises(BusUnavailable, "uplink of site north is down"):
                await operation()


async def test_site_cannot_list_central_nodes_or_schedules(tmp_path):
    async with Network.open(tmp_path) as net, net.running_site():
        for operation in (net.hub.nodes, net.hub.schedules.list):
            with raises(UsageError, "an edge site cannot", "central task"):
                await operation()


async def test_central_task_knows_its_origin(tmp_path):
    async with Network.open(tmp_path) as net:

        @net.hub.task(name="origin")
        async def origin(ctx: Context = Context()) -> str | None:
            return ctx.origin

        async with net.worker(), net.running_site():
            assert await (await origin.submit()).result(TIMEOUT_S) == "north"
            assert await (await chain(origin.call()).submit()).result(TIMEOUT_S) == "north"


async def test_status_has_the_id_that_the_site_chose(tmp_path):
    async with Network.open(tmp_path) as net:
        hang = net.hub.task(name="hang")(_hang(net.ran))
        async with net.worker(), net.running_site():
            handle = await hang.submit()

            async def is_running() -> bool:
                return ((status := await handle.status()).task_id, status.state) == (handle.id, "running")

            await eventually(is_running)
            await handle.cancel()


async def test_result_waits_for_an_offline_site(tmp_path):
    async with Network.open(tmp_path) as net, net.running_site(ttl_s=1):
        handle, store = await net.echo.options(result_ttl=1).submit(7), net.center.clients.store
        await net.drain()
        await net.disconnect()
        async with net.worker():
            await eventually(lambda: store.result(f"{handle.id}@north"))
            await anyio.sleep(4)  # This exceeds the result's TTL, which the gateway has raised to two seconds.
        await net.connect()
        assert await handle.result(TIMEOUT_S) == 7


async def test_expired_result_raises_an_error(tmp_path):
    async with Network.open(tmp_path) as net, net.worker(), net.running_site():
        handle, store = await net.echo.submit(7), net.center.clients.store
        await eventually(lambda: store.result(f"{handle.id}@north"))
        await store.delete_result(f"{handle.id}@north")
        with pytest.raises(ResultExpired):
            await handle.result(TIMEOUT_S)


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


async def test_cancelling_a_workflow_at_the_site_cancels_its_central_task(tmp_path):
    async with Network.open(tmp_path) as net:
        hang = net.hub.task(name="hang")(_hang(net.ran))

        @net.cams.task(name="workflow")
        async def workflow(ctx: Context = Context()) -> None:
            await ctx.run("central", hang.call())

        async with net.worker(), net.running_site():
            net.cams.url = net.cams.store = net.hub.url
            async with net.cams, net.site_worker():
                handle = await workflow.submit()
                await eventually(lambda: net.ran == ["started"])
                await handle.cancel()
                await eventually(lambda: net.ran == ["started", "stopped"])


async def test_cancel_by_id_reaches_a_forwarded_task(tmp_path):
    async with Network.open(tmp_path) as net, net.running_site() as site:
        tracker = SiteTracker(site.program.clients.bus, site.program.clients.store, CLIENT_HOOKS)
        forwarded = await net.echo.submit(1)
        await net.drain()
        await tracker.cancel(forwarded.id, wait_s=0)
        assert f"{forwarded.id}@north" in await net.center.clients.store.cancelled()


async def test_offline_cancellation_is_forwarded_after_a_restart(tmp_path):
    async with Network.open(tmp_path) as net:
        async with net.running_site():
            forwarded = await net.echo.submit(1)
            await net.drain()
            await net.disconnect()
            handles = [forwarded, await net.echo.submit(2)]
            for each in handles:
                assert (await each.cancel()).note == Mentions("uplink is down")
        async with net.running_site():
            await net.drain()
            for each in handles:
                with pytest.raises(TaskCancelled):
                    await net.hub.handle(each.id).result(TIMEOUT_S)
        assert [task.id for task in net.queued()] == [forwarded]


async def test_no_copy_of_cancelled_task_is_forwarded(tmp_path):
    async with Network.open(tmp_path, online=False) as net, net.running_site() as site:
        cancelled, broker = await net.echo.submit(1), site.backlog.broker
        [(_, key, message)] = [each for each in broker.undelivered() if each[0] == "work.hub"]
        broker.publish(TASK_QUEUES, key, message, mandatory=True)  # A client resends an unconfirmed message.
        kept = await net.echo.submit(2)
        await cancelled.cancel()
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
        assert f"{handle.id}@north" in await net.center.clients.store.cancelled()


async def test_flow_submitted_offline_runs_at_the_center(tmp_path):
    async with Network.open(tmp_path, online=False) as net, net.worker(), net.running_site():
        flow = gather([chain(net.echo.call(1), net.echo.options(on="center")), net.echo.call(2)])
        handle = await flow.submit()
        await net.connect()
        assert await handle.result(TIMEOUT_S) == [1, 2]


async def test_finish_handler_of_a_sites_flow_runs_at_the_center(tmp_path):
    async with Network.open(tmp_path) as net, net.worker(), net.running_site():
        handle = await chain(net.echo.call(1)).on_finish(net.echo).submit()
        await eventually(
            lambda: net.center.clients.store.result(f"{handle.id.removesuffix('.flow')}@north.flow.finish1.0")
        )


async def test_flow_that_exceeds_the_size_of_a_message_is_forwarded(tmp_path):
    async with Network.open(tmp_path) as net, net.worker(), net.running_site():
        texts = [f"{number} " * 100_000 for number in range(8)]
        assert await (await gather(map(net.echo.call, texts)).submit()).result(TIMEOUT_S) == texts


async def test_site_resumes_its_failed_flow(tmp_path):
    async with Network.open(tmp_path) as net:

        @net.hub.task(name="second_try")
        async def second_try() -> float:
            net.ran.append("tried")
            return 1 / (len(net.ran) - 1)

        async with net.worker(), net.running_site():
            handle = await chain(second_try.call(), net.echo).submit()
            assert (await handle.outcome(TIMEOUT_S)).state == "failed"
            assert [step.task_id async for step in handle.steps()] == [f"{handle.id}.1", f"{handle.id}.2"]
            assert await handle.resume()
            assert await handle.result(TIMEOUT_S) == 1


async def test_slow_call_outlasts_the_timeout_of_a_store_request(tmp_path, monkeypatch):
    monkeypatch.setattr("fogactors.edge.relay.WAIT_S", 0.05)
    async with Network.open(tmp_path) as net:

        @net.hub.rpc
        async def slow(content: bytes) -> bytes:
            await anyio.sleep(0.3)
            return content[::-1]

        async with net.worker(), net.running_site():
            assert await slow.call(content := data(2)) == content[::-1]


async def test_site_calls_central_function(tmp_path):
    async with Network.open(tmp_path) as net, net.running_site():
        function = net.hub.rpc(invert)
        with raises(NoSuchService, "center"):
            await function.call(2)
        async with net.worker():
            assert await function.call(2) == 0.5
            with raises(RemoteError, "ZeroDivisionError"):
                await function.call(0)


async def test_center_lists_site_with_its_uplink(tmp_path):
    async with Network.open(tmp_path) as net, net.running_site():

        async def is_listed() -> bool:
            beats = await net.center.clients.store.heartbeats()
            return any(each.node == "north" and each.uplink and each.uplink.is_connected for each in beats)

        await eventually(is_listed)
