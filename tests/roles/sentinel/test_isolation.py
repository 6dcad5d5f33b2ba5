"""Test that work continues while a broker is cut off from the others, but still reachable by its clients."""

from __future__ import annotations

import shutil
from collections.abc import Iterator
from contextlib import ExitStack

import anyio
import pytest

from tests.roles.sentinel import isolation_app
from tests.roles.sentinel.brokers import Brokers
from tests.roles.sentinel.isolation_app import numbers_in
from tests.roles.sentinel.workload import START_S, Workload, under_load
from tests.support.fog import Services
from tests.support.polling import eventually

pytestmark = [pytest.mark.services, pytest.mark.asyncio, pytest.mark.slow]

TARGETS = dict.fromkeys(("tasks resumed, s", "idle worker resumed, s", "site resumed, s"), 30)


@pytest.fixture
def brokers() -> Iterator[Brokers]:
    with Brokers.open("4.3", lan=True) as brokers:
        brokers.start()
        anyio.run(brokers.wait_whole)
        anyio.run(brokers.wait_settled)
        yield brokers


async def start_site(workload: Workload) -> None:
    added = await workload.start("site", "add", "north", "--submits", "hub", user="admin").wait(START_S)
    assert added.code == 0, added
    folder = workload.fog.folder
    site = workload.fog.start(
        *("up", "isolation_app:site", "--join", added.out.strip(), "--data", "site"),
        services=Services("", ""),
        CACHE_DIR=str(folder / "site-cache"),
        CONSOLE__PORT="0",
        RUNTIME_DIR=str(folder),
    )
    await site.line("worker-site is up", START_S)


async def test_clients_workers_and_sites_leave_isolated_broker(brokers: Brokers):
    alone, *majority = brokers.nodes
    hidden = ExitStack()
    for node in majority:
        hidden.enter_context(brokers.lan.hidden(node.host, node.port))
    async with under_load(brokers, "one broker isolated", must=TARGETS) as workload:
        folder = workload.fog.folder
        shutil.copy(isolation_app.__file__, folder)
        idle = workload.start("worker", "isolation_app:idle", "--processes", "1", user="worker1")
        await idle.line(" is up ", START_S)
        await start_site(workload)

        async def site_is_connected() -> bool:
            connections = await anyio.to_thread.run_sync(alone.api, "/connections") or []
            return any(connection["user"] == "site.north" for connection in connections)

        await eventually(site_is_connected, "the site connects", START_S)
        hidden.close()
        # The broker would keep a gateway on the isolated node as the active consumer until it declares the node down.
        workload.start("run", "dlq-reaper", user="reaper", nodes=tuple(majority))
        workload.start("worker", "isolation_app:hub", "--processes", "1", user="worker1", nodes=tuple(majority))

        async def site_flows() -> None:
            submitted = len(numbers_in(folder / "submitted"))
            await eventually(lambda: max(numbers_in(folder / "reported"), default=0) > submitted + 1, timeout=START_S)

        async def tasks_resume() -> None:
            await workload.wait_flowing()
            workload.measure("tasks resumed, s")

        async def idle_worker_resumes() -> None:
            with anyio.fail_after(START_S):
                while not numbers_in(folder / "woken"):
                    await isolation_app.wake.submit()
                    await anyio.sleep(0.5)
            workload.measure("idle worker resumed, s")

        async def site_resumes() -> None:
            await site_flows()
            workload.measure("site resumed, s")

        await site_flows()
        await site_flows()
        isolation_app.idle.url = brokers.url("submitter", *majority)
        isolation_app.idle.store = brokers.redis.url
        with brokers.lan.cut(alone.host):
            workload.strike()
            await anyio.sleep(5)  # The majority elects new leaders.
            async with isolation_app.idle, anyio.create_task_group() as checks:
                for check in (tasks_resume, idle_worker_resumes, site_resumes):
                    checks.start_soon(check)
                early = await workload.problems()

            async def is_declared_down() -> bool:
                return await alone.running() == {alone.name}

            await eventually(is_declared_down, "the node notices its isolation", START_S)
            late = await workload.problems()
            submitted = set(numbers_in(folder / "submitted"))
            await eventually(
                lambda: submitted <= set(numbers_in(folder / "reported")), "the site lost no task", START_S
            )
        await brokers.wait_whole()

    assert alone.place.address in early["broker_isolated"]
    assert alone.name in late["broker_isolated"]
    assert not {"quorum_lost", "member_down"} & (early.keys() | late.keys())
