"""Test that a task's declared placement and retries apply to submitters that do not know them."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import pytest
from msgspec import Raw, json

from fogactors import Context, Service, SupervisorSpec, TaskFailed, gather
from fogactors.bus.base import Message
from fogactors.bus.link import RECONNECT, LinkState, link_spec
from fogactors.embedded.broker.client import MemoryBus
from fogactors.embedded.store.registry import local_store
from fogactors.errors import StoreUnavailable
from fogactors.features.worker import EXECUTOR_HOOKS
from fogactors.store import Store
from fogactors.tasks.define.decorator import TaskDecorator
from fogactors.tasks.define.registry import Registry
from fogactors.tasks.define.routes import TaskRoutes
from fogactors.tasks.define.tiers import DEFAULT_TIERS, Amount, Tiers
from fogactors.tasks.executor.config import ExecutorConfig
from fogactors.tasks.run.capacity import Capacity
from fogactors.tasks.run.devices import Devices, Unit
from fogactors.tasks.worker import build_worker
from fogactors.testing import Fog, eventually
from fogactors.wire.topology import TASK_QUEUES

pytestmark = [pytest.mark.virtual_time, pytest.mark.asyncio]

TIERS = Tiers(DEFAULT_TIERS)
DECLARED = {
    "plain": {},
    "labeled": {"on": "gpu"},
    "limited": {"on": "gpu", "at_once": 1},
    "device": {"needs": {"gpu": 1}},
    "large": {"cpu": 4},
    "flaky": {"retry": 2},
}

client = Service("stubs")
registry = Registry()


async def node(fails: bool = False, ctx: Context = Context()) -> str:
    if fails:
        raise ValueError(f"attempt {ctx.attempt} of {ctx.max_attempts}")
    return ctx.node


stubs = {name: client.task(name=name)(node) for name in DECLARED}
for name, options in DECLARED.items():
    TaskDecorator(registry)(name=name, **options)(node)


@asynccontextmanager
async def fleet() -> AsyncIterator[Fog]:
    """Run a small worker, and a dedicated one that has a GPU."""
    async with client.testing(serve=(), skip_delays=False) as fog:
        await start(fog, "small")
        await start(
            fog, "special", labels=("gpu",), devices=Devices({"gpu": "0"}, lambda *_: Unit()), is_dedicated=True
        )
        yield fog


async def start(fog: Fog, name: str, cpu: float = 1, **options) -> None:
    bus, routes = MemoryBus(fog.broker, name=name), TaskRoutes(TIERS.names, "stubs", service="stubs")
    config = ExecutorConfig(node=name, capacity=Capacity(Amount(cpu, 1024)), routes=routes, now=fog.now, **options)
    executor, control = build_worker(name, config, bus, local_store(fog.store), registry, TIERS, EXECUTOR_HOOKS)
    connection = SupervisorSpec(id="connection", children=(link_spec(bus, RECONNECT, LinkState()), control))
    await fog.actors.start(SupervisorSpec(id=name, children=(connection, executor)))


async def publish(fog: Fog, name: str, **fields):
    """Publish a task as a client in another language would."""
    body = json.encode({"id": "foreign-1", "name": name, "created": fog.now(), **fields})
    await fog.bus.publish(TASK_QUEUES, "work.stubs", Message(body))
    return client.handle("foreign-1")


async def with_stub(_fog: Fog, name: str, args: dict):
    return await stubs[name].submit(**args)


async def by_name(fog: Fog, name: str, args: dict):
    return await fog.submitter.submit_raw(name, Raw(json.encode(args)))


async def over_amqp(fog: Fog, name: str, args: dict):
    return await publish(fog, name, args=args)


submitters = pytest.mark.parametrize("submit", [with_stub, by_name, over_amqp])


@submitters
@pytest.mark.parametrize("name", ["labeled", "limited", "device"])
async def test_task_is_rerouted_to_its_declared_label(submit, name):
    async with fleet() as fog:
        assert await (await submit(fog, name, {})).result(30) == "special"


@submitters
async def test_task_waits_in_its_declared_size_class(submit):
    async with fleet() as fog:
        handle = await submit(fog, "large", {})
        await eventually(lambda: "work.stubs.4cpu" in fog.broker.depths() and fog.ready("work.stubs.4cpu"), "the move")
        await start(fog, "large", cpu=4)
        assert await handle.result(30) == "large"


@submitters
async def test_declared_retries_apply(submit):
    async with fleet() as fog:
        with pytest.raises(TaskFailed, match="attempt 3 of 3"):
            await (await submit(fog, "flaky", {"fails": True})).result(600)


async def test_explicit_options_win():
    async with fleet():
        assert await (await stubs["labeled"].options(on=None).submit()).result(30) == "small"
        assert await (await stubs["labeled"].options(on="small").submit()).result(30) == "small"
        assert await (await stubs["large"].options(cpu=None).submit()).result(30) == "small"
        with pytest.raises(TaskFailed, match="attempt 1 of 1"):
            await (await stubs["flaky"].options(retry=0).submit(fails=True)).result(600)


async def test_needs_applies_even_without_a_label():
    async with fleet():
        assert await (await stubs["device"].options(on=None).submit()).result(30) == "special"


@pytest.mark.parametrize("fields", [{"max_attempts": 1}, {"origin": "work.stubs"}], ids=["foreign", "version 0.4"])
async def test_single_attempt_in_a_message_is_kept(fields):
    async with fleet() as fog:
        with pytest.raises(TaskFailed, match="attempt 1 of 1"):
            await (await publish(fog, "flaky", args={"fails": True}, **fields)).result(600)


async def test_rerouted_task_keeps_its_priority():
    async with client.testing(serve=(), skip_delays=False) as fog:
        await start(fog, "small")
        await stubs["labeled"].options(priority="high").submit()
        queue = "work.stubs.light@gpu.high"
        await eventually(lambda: queue in fog.broker.depths() and fog.ready(queue) == 1, "the move")


async def test_rerouting_waits_for_the_store(monkeypatch):
    async def fail(*_):
        monkeypatch.undo()
        raise StoreUnavailable("down")

    async with fleet():
        monkeypatch.setattr(Store, "join", fail)
        assert await (await stubs["labeled"].submit()).result(60) == "special"
        assert Store.join is not fail


async def test_members_of_a_flow_are_rerouted():
    async with fleet():
        handle = await gather(stubs["labeled"].call() for _ in range(300)).submit()
        assert await handle.result(30) == ["special"] * 300


async def test_schedule_added_with_a_stub_is_rerouted():
    async with fleet() as fog:
        await client.schedules.add("nightly", stubs["labeled"].call(), "0 3 * * *")
        handle = await client.schedules.run("nightly")
        await fog.scheduler.tick(["stubs/nightly"])
        assert await handle.result(30) == "special"


async def test_dedicated_worker_takes_no_unlabeled_tasks():
    async with client.testing(serve=(), skip_delays=False) as fog:
        await start(fog, "special", cpu=4, is_dedicated=True)
        await stubs["plain"].submit()
        await stubs["plain"].options(cpu=4).submit()
        assert await (await stubs["plain"].options(on="special").submit()).result(30) == "special"
        assert (fog.ready("work.stubs"), fog.ready("work.stubs.4cpu")) == (1, 1)
