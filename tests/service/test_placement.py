"""Test size classes and labels, with workers of different sizes on an embedded broker."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import pytest

from fogactors import Context, Retry, Service, SupervisorSpec, chain
from fogactors.bus.link import RECONNECT, LinkState, link_spec
from fogactors.embedded.broker.client import MemoryBus
from fogactors.embedded.store.keyspace import Keyspace
from fogactors.embedded.store.registry import local_store
from fogactors.errors import NoTierFits, StoreUnavailable, TaskDefinitionError
from fogactors.features.deadletters.replay import replay_of
from fogactors.features.worker import EXECUTOR_HOOKS
from fogactors.ops.export import copy_plan
from fogactors.service.nodes import Node, live_nodes
from fogactors.store import PAUSED_QUEUES, placements_key
from fogactors.tasks.define.placement import Placement, place, size_classes
from fogactors.tasks.define.routes import TaskRoutes
from fogactors.tasks.define.tiers import DEFAULT_TIERS, Amount, Tiers
from fogactors.tasks.events import TaskStarted
from fogactors.tasks.executor.config import ExecutorConfig
from fogactors.tasks.executor.passed_on import PassedOn
from fogactors.tasks.requests import GetLoad, Refresh
from fogactors.tasks.run.capacity import Capacity
from fogactors.tasks.worker import build_worker
from fogactors.testing import Fog, eventually
from fogactors.wire.codec import encode
from fogactors.wire.monitoring import DeviceUsage, Heartbeat
from tests.support.errors import raises

pytestmark = pytest.mark.virtual_time

TIERS = Tiers(DEFAULT_TIERS)
lab = Service("lab")


@lab.task(retry=1)
async def where(before: str = "", ctx: Context = Context()) -> str:
    if before == "retry" and ctx.attempt == 1:
        raise Retry(1)
    return f"{before} {ctx.node}".strip()


@lab.task(process=True)
def relay(ctx: Context = Context()) -> tuple[str, str]:
    return ctx.node, lab.blocking.submit(where.options(on="gpu")).id


@lab.task
async def everywhere(ctx: Context = Context()) -> dict[str, str]:
    return {node: handle.id for node, handle in (await ctx.step("each", where.submit_each)).items()}


@asynccontextmanager
async def fleet() -> AsyncIterator[Fog]:
    """Run the service with one small worker that has no labels."""
    async with lab.testing(serve=(), skip_delays=False) as fog:
        await start(fog, "small")
        yield fog


async def start(fog: Fog, node: str, *labels: str, cpu: float = 1, memory_mb: int = 1024) -> None:
    bus, routes = MemoryBus(fog.broker, name=node), TaskRoutes(TIERS.names, "lab", service="lab")
    config = ExecutorConfig(
        node=node, labels=labels, capacity=Capacity(Amount(cpu, memory_mb)), routes=routes, now=fog.now
    )
    executor, control = build_worker(
        node, config, bus, local_store(fog.store), lab.internals.registry, TIERS, EXECUTOR_HOOKS
    )
    connection = SupervisorSpec(id="connection", children=(link_spec(bus, RECONNECT, LinkState()), control))
    await fog.actors.start(SupervisorSpec(id=node, children=(connection, executor)))


@pytest.mark.parametrize(
    ("wanted", "cpu", "memory_mb", "placement"),
    [
        (None, 1, 1024, "heavy"),
        (None, 4, 8192, "4cpu-8192mb"),
        (None, 7, None, "6cpu"),
        (None, 1.5, 100, "1.5cpu"),
        (None, None, 1200, "1152mb"),
        ("@gpu", None, None, "light@gpu"),
        ("@gpu", 10, 10_000, "8cpu-8192mb@gpu"),
    ],
)
def test_placement_is_derived_from_cpu_memory_and_label_and_is_idempotent(wanted, cpu, memory_mb, placement):
    assert place(TIERS, wanted, cpu, memory_mb, is_service=True) == placement
    assert place(TIERS, placement, cpu, memory_mb, is_service=True) == placement


def test_invalid_placements_are_rejected():
    with raises(TaskDefinitionError, "gpu", "service"):
        place(TIERS, "@gpu", None, None, is_service=False)
    with raises(NoTierFits, "heavy"):
        place(TIERS, "heavy", 4, None, is_service=True)
    with raises(TaskDefinitionError, "label"):
        where.options(on="gpu.high")


@pytest.mark.asyncio
async def test_large_task_waits_for_worker_that_fits():
    async with fleet() as fog:
        handle = await where.options(cpu=4, memory_mb=8192).submit()
        assert await (await where.submit()).result(5) == "small"
        assert fog.ready("work.lab.4cpu-8192mb") == 1
        await start(fog, "large", cpu=4, memory_mb=8192)
        assert await handle.result(5) == "large"


@pytest.mark.asyncio
async def test_task_skips_workers_that_fit_only_part_of_its_size_class(monkeypatch):
    passed_on = []
    monkeypatch.setattr(PassedOn, "add", lambda _self, held, *_args, **_kwargs: passed_on.append(held.task.id))
    async with fleet() as fog:
        await start(fog, "almost", cpu=4)
        await start(fog, "large", cpu=6)
        await where.options(cpu=4).submit()
        await eventually(lambda: fog.broker.depths()["work.lab.4cpu"].consumers >= 2, "both consumers")
        for _ in range(3):
            assert await (await where.options(cpu=5).submit()).result(30) == "large"
        assert passed_on == []


@pytest.mark.parametrize(
    ("size_class", "cpu", "memory_mb", "fits"),
    [("4cpu", 5.9, 1, False), ("6cpu", 8, 1, True), ("1.25cpu", 1.5, 1, True), ("2cpu-6144mb", 8, 8000, False)],
)
def test_worker_fits_whole_size_class_only_from_next_step(size_class, cpu, memory_mb, fits):
    assert Placement(size_class).always_fits(Amount(cpu, memory_mb)) is fits


@pytest.mark.asyncio
async def test_oversized_task_appears_in_worker_load_report():
    async with fleet() as fog:
        await start(fog, "almost", memory_mb=7000)
        await where.options(cpu=1, memory_mb=8000).submit()

        async def is_reported() -> bool:
            load = await fog.actors.ref("almost/executor").ask(GetLoad())
            return load.too_large == {where.name: (1, 8000)}

        await eventually(is_reported, "the report")


@pytest.mark.asyncio
async def test_labeled_task_runs_only_on_labeled_worker():
    async with fleet() as fog:
        await start(fog, "edge", "gpu")
        gpu = where.options(on="gpu")
        calls = [gpu.call(), gpu.options(priority="low").call(), gpu.options(delay_s=1).call(), gpu.call("retry")]
        handles = await lab.submit_many([*calls, where.options(on="small").call()])
        assert [await each.result(5) for each in handles] == ["edge", "edge", "edge", "retry edge", "small"]


@pytest.mark.asyncio
async def test_flow_steps_and_scheduled_runs_keep_their_label():
    async with fleet() as fog:
        await start(fog, "edge", "gpu")
        flow = chain(where.options(on="small").call(), where.options(on="gpu"))
        assert await (await flow.submit()).result(5) == "small edge"
        await lab.schedules.add("hourly", where.options(on="edge").call(), hours=1)
        assert [run.worker for run in await fog.run_schedules(hours=2)] == ["edge", "edge"]


@pytest.mark.asyncio
async def test_replayed_dead_letter_keeps_its_label():
    async with fleet() as fog:
        await start(fog, "edge", "gpu")
        handle = await where.options(on="gpu", retry=0).submit("retry")
        await handle.outcome(5)
        await eventually(lambda: list(fog.dead_letters), "the dead letter")
        replay = replay_of(next(iter(fog.dead_letters)))
        await fog.bus.publish(replay.exchange, replay.key, replay.message, mandatory=True, timeout=1)
        await eventually(lambda: (result := fog.store.result(handle.id)) and result.generation, "the replay")
        assert (await handle.outcome(5)).worker == "edge"


@pytest.mark.asyncio
async def test_migration_copies_placements():
    source, target = Keyspace(), local_store(Keyspace())
    await local_store(source).join(placements_key("lab"), "light@gpu")
    for copy, items in copy_plan(source, target).values():
        for item in items:
            await copy(item)
    assert await target.members(placements_key("lab")) == {"light@gpu"}


@pytest.mark.slow
@pytest.mark.system
@pytest.mark.asyncio
async def test_task_in_worker_process_reads_its_node_and_submits_labeled_task():
    async with fleet() as fog:
        await start(fog, "edge", "gpu")
        node, task_id = await (await relay.options(on="small").submit()).result(30)
        assert (node, await lab.handle(task_id).result(5)) == ("small", "edge")


@pytest.mark.asyncio
async def test_unused_label_has_no_queues():
    async with fleet() as fog:
        await start(fog, "edge", "gpu", "unused")
        await (await where.options(on="gpu").submit()).result(5)
        assert {name.partition("@")[2] for name in fog.broker.depths()} == {"", "gpu", "gpu.high", "gpu.low"}


@pytest.mark.asyncio
async def test_pause_applies_to_queue_that_worker_discovers_later():
    async with fleet() as fog:
        await local_store(fog.store).join(PAUSED_QUEUES, "work.lab.light@gpu")
        await start(fog, "edge", "gpu")
        await where.options(on="gpu").submit()
        await (await where.options(on="gpu", priority="low").submit()).result(5)
        assert fog.ready("work.lab.light@gpu") == 1


@pytest.mark.asyncio
async def test_worker_restores_placements_that_store_has_lost():
    async with fleet() as fog:
        await start(fog, "edge", "gpu")
        await (await where.options(on="gpu").submit()).result(5)
        fog.store.delete(placements_key("lab"))
        await fog.actors.ref("edge/executor").ask(Refresh())
        await eventually(lambda: fog.store.keys(placements_key("lab")), "the restored set")


@pytest.mark.asyncio
async def test_submit_with_new_placement_raises_during_store_outage():
    async with fleet() as fog:
        fog.store.unavailable = True
        with raises(StoreUnavailable):
            await where.options(on="gpu").submit()
        fog.store.unavailable = False


@pytest.mark.asyncio
async def test_existing_queue_without_consumers_accepts_tasks_during_store_outage():
    async with fleet() as fog:
        await fog.bus.declare(TaskRoutes(TIERS.names, "lab", service="lab").topology_of("light@gpu"))
        fog.store.unavailable = True
        await where.options(on="gpu").submit()
        assert fog.ready("work.lab.light@gpu") == 1
        fog.store.unavailable = False


@pytest.mark.asyncio
async def test_task_is_submitted_although_its_label_announcement_is_not_confirmed():
    async with fleet() as fog:
        await (await where.submit()).result(5)
        fog.broker.faults.lose_confirms()
        await where.options(on="gpu").submit()
        assert fog.ready("work.lab.light@gpu") == 1


@pytest.mark.asyncio
async def test_submit_each_runs_once_on_each_matching_node():
    async with fleet() as fog:
        for node, service, labels in (("small", "lab", ()), ("edge", "lab", ("gpu",)), ("other", "shop", ("gpu",))):
            beat = Heartbeat(node=node, role="worker", at=fog.now(), services=(service,), labels=labels)
            fog.store.execute("SET", f"fog:beat:{node}", encode(beat))
            fog.store.execute("SADD", "fog:beats", f"fog:beat:{node}")
        await start(fog, "edge", "gpu")

        async def use_heartbeats(client) -> None:
            client.only_node = None

        await lab.internals.connection.run(use_heartbeats)
        assert await lab.nodes() == [Node("edge", ("gpu",)), Node("small")]
        handles = await where.options(unique="args").submit_each()
        assert {node: await each.result(5) for node, each in handles.items()} == {"edge": "edge", "small": "small"}
        assert list(await where.options(on="gpu").submit_each()) == ["edge"]


@pytest.mark.asyncio
async def test_submit_each_selects_the_nodes_that_have_the_devices():
    service = Service("lab")

    @service.task(needs={"gpu": 2})
    async def warm() -> None: ...

    workers = [("pair", "lab", "01"), ("pair", "shop", "12"), ("split", "lab", "0"), ("split", "lab", "1")]
    async with service.testing(serve=()) as fog:
        for number, (node, name, units) in enumerate(workers):
            devices = tuple(DeviceUsage("gpu", unit, 0.25) for unit in units)
            beat = Heartbeat(node=node, role=f"worker{number}", at=fog.now(), services=(name,), devices=devices)
            fog.store.execute("SET", f"fog:beat:{number}", encode(beat))
            fog.store.execute("SADD", "fog:beats", f"fog:beat:{number}")
        assert list(await warm.submit_each()) == ["node"]  # The test kit invents the devices.

        async def use_heartbeats(client) -> None:
            client.only_node = None

        await service.internals.connection.run(use_heartbeats)
        pair, _ = await service.nodes()
        assert pair.devices == (DeviceUsage("gpu", "0", 0.25), DeviceUsage("gpu", "1", 0.5))
        assert list(await warm.submit_each()) == ["pair"]
        assert await warm.options(on="split").submit_each() == {}


@pytest.mark.asyncio
async def test_nodes_are_not_listed_while_store_rejects_heartbeats():
    keyspace = Keyspace()
    keyspace.full = True
    with pytest.raises(StoreUnavailable, match="nodes of lab cannot be listed"):
        await live_nodes(local_store(keyspace), "lab", None)


@pytest.mark.asyncio
async def test_test_kit_runs_tasks_with_any_label_or_size():
    async with lab.testing():
        assert await (await where.options(on="gpu", cpu=64).submit("retry")).result(5) == "retry node"
        handles = await (await everywhere.submit()).result(5)
        assert await lab.handle(handles["node"]).result(5) == "node"


@pytest.mark.real_time
@pytest.mark.asyncio
async def test_in_process_mode_runs_tasks_with_any_label_or_size():
    service = Service("alone", url="memory://")
    anywhere = service.task(name="anywhere", on="gpu", cpu=4096)(where.fn)
    async with service:
        ((node, handle),) = (await anywhere.submit_each()).items()
        assert await handle.result(5) == node


@pytest.mark.asyncio
@pytest.mark.parametrize("options", [{"on": "gpu"}, {"cpu": 3}, {"on": "gpu", "cpu": 1.1, "memory_mb": 7000}], ids=str)
async def test_worker_that_starts_during_store_outage_finds_its_queues(options):
    async with fleet() as fog:
        await where.options(**options).submit()
        fog.store.unavailable = True
        await start(fog, "large", "gpu", cpu=4, memory_mb=8192)
        await fog.recorder.wait_for(TaskStarted, worker="large", timeout=10)


@pytest.mark.asyncio
async def test_worker_that_reconnects_during_store_outage_finds_new_queues():
    async with fleet() as fog:
        await (await where.submit()).result(5)
        # Declaring the queues directly simulates an announcement that the worker missed.
        await fog.bus.declare(TaskRoutes(TIERS.names, "lab", service="lab").topology_of("light@small"))
        fog.store.unavailable = True
        fog.cut("small")
        await eventually(lambda: fog.broker.depths()["work.lab.light@small"].consumers, "a consumer", timeout=10)


def test_worker_serves_every_size_class_that_fits_its_capacity():
    names = size_classes(TIERS.largest.size, Amount(5, 7000))
    by_cpu = {place(TIERS, None, millicores / 1000, None, is_service=True) for millicores in range(1001, 5001)}
    by_memory = {place(TIERS, None, None, memory_mb, is_service=True) for memory_mb in range(1025, 7001)}
    assert sorted(names) == sorted({*by_cpu, *by_memory, *(f"{cpu}-{mb}" for cpu in by_cpu for mb in by_memory)})
