"""Test that work continues while a broker is cut off from the others, but still reachable by its clients."""

from __future__ import annotations

import shutil
from collections.abc import Iterator
from contextlib import ExitStack

import anyio
import pytest

from fogactors.bus.amqp import AmqpBus
from fogactors.tasks.declaration import Declaration, RestorationReporter
from fogactors.wire import fog_topology
from fogactors.wire.sites import site_login
from tests.roles.sentinel import isolation_app
from tests.roles.sentinel.broker_node import Node
from tests.roles.sentinel.brokers import Brokers
from tests.roles.sentinel.isolation_app import numbers_in
from tests.roles.sentinel.workload import START_S, Workload, under_load
from tests.support.fog import Services
from tests.support.polling import eventually

pytestmark = [pytest.mark.services, pytest.mark.asyncio, pytest.mark.slow]

SITES = {"north": "site resumed, s", "south": "unlimited site resumed, s"}
"""The name of each site's measurement. RabbitMQ stalls the logins of `north`, because its user has limits."""
TARGETS = dict.fromkeys(("tasks resumed, s", "idle worker resumed, s", *SITES.values()), 30)


@pytest.fixture
def brokers() -> Iterator[Brokers]:
    with Brokers.open("4.3", lan=True) as brokers:
        brokers.start()
        anyio.run(brokers.wait_whole)
        anyio.run(brokers.wait_settled)
        yield brokers


async def start_site(workload: Workload, name: str, node: Node) -> None:
    """Start a site, and wait until it has connected to `node`."""
    added = await workload.start("site", "add", name, "--submits", "hub", user="admin").wait(START_S)
    assert added.code == 0, added
    folder = workload.fog.folder
    workload.fog.start(
        *("up", "isolation_app:site", "--join", added.out.strip(), "--data", name),
        services=Services("", ""),
        via=("env", f"SITE={name}"),
        CACHE_DIR=str(folder / f"{name}-cache"),
        CONSOLE__PORT="0",
        RUNTIME_DIR=str(folder),
    )

    async def is_connected() -> bool:
        connections = await anyio.to_thread.run_sync(node.api, "/connections") or []
        return any(connection["user"] == site_login(name) for connection in connections)

    await eventually(is_connected, f"{name} connects", START_S)


async def wait_forwarded(workload: Workload, name: str) -> None:
    """Wait until the center has run all tasks that a site has submitted so far, and its next one."""
    folder = workload.fog.folder
    wanted = set(range(1, len(numbers_in(folder / f"{name}.submitted")) + 3))
    await eventually(lambda: wanted <= set(numbers_in(folder / f"{name}.reported")), f"the tasks of {name}", START_S)


async def measure_site(workload: Workload, name: str) -> None:
    await wait_forwarded(workload, name)
    workload.measure(SITES[name])


async def measure_tasks(workload: Workload) -> None:
    await workload.wait_flowing()
    workload.measure("tasks resumed, s")


async def measure_idle_worker(workload: Workload) -> None:
    with anyio.fail_after(START_S):
        while not numbers_in(workload.fog.folder / "woken"):
            await isolation_app.wake.submit()
            await anyio.sleep(0.5)
    workload.measure("idle worker resumed, s")


async def test_clients_workers_and_sites_leave_isolated_broker(brokers: Brokers):
    alone, *majority = brokers.nodes
    isolation_app.idle.url = brokers.url("submitter", *majority)
    isolation_app.idle.store = brokers.redis.url
    hidden = ExitStack()
    for node in majority:
        hidden.enter_context(brokers.lan.hidden(node.host, node.port))

    async with under_load(brokers, "one broker isolated", must=TARGETS) as workload:
        shutil.copy(isolation_app.__file__, workload.fog.folder)
        idle = workload.start("worker", "isolation_app:idle", "--processes", "1", user="worker1")
        await idle.line(" is up ", START_S)
        for name in SITES:
            await start_site(workload, name, alone)
        await alone.ctl.run("rabbitmqctl", "clear_user_limits", site_login("south"), "all")
        hidden.close()

        # A gateway on the isolated node would remain the active consumer until the cluster declares that node down.
        workload.start("run", "dlq-reaper", user="reaper", nodes=tuple(majority))
        workload.start("worker", "isolation_app:hub", "--processes", "1", user="worker1", nodes=tuple(majority))
        for name in SITES:
            await wait_forwarded(workload, name)

        with brokers.lan.cut(alone.host):
            workload.strike()
            await anyio.sleep(5)  # The majority elects new leaders.
            async with isolation_app.idle, anyio.create_task_group() as measurements:
                measurements.start_soon(measure_tasks, workload)
                measurements.start_soon(measure_idle_worker, workload)
                for name in SITES:
                    measurements.start_soon(measure_site, workload, name)
                early = await workload.problems()

            async def is_declared_down() -> bool:
                return await alone.running() == {alone.name}

            await eventually(is_declared_down, "the node notices its isolation", START_S)
            late = await workload.problems()
        await brokers.wait_whole()

    assert alone.place.address in early["broker_isolated"]
    assert alone.name in late["broker_isolated"]
    assert not {"quorum_lost", "member_down"} & (early.keys() | late.keys())


async def test_client_stays_connected_while_no_node_has_a_majority(brokers: Brokers):
    """RabbitMQ closes the connection when a binding times out, even if that binding exists."""
    bus = AmqpBus(brokers.url("admin"))
    await bus.open()
    try:
        declaration = Declaration(bus, fog_topology(), RestorationReporter(None, lambda event: None))
        await declaration.declare()
        with brokers.lan.cut(brokers.nodes[0].host), brokers.lan.cut(brokers.nodes[1].host):
            await declaration.check()
            assert bus.is_open
    finally:
        await bus.close()
