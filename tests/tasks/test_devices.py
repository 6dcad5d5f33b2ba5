"""Tests for the `needs` option, using the test kit."""

import threading
from collections import Counter

import anyio
import pytest

from fogactors import Device, Service, TaskFailed, current_devices, use
from fogactors.errors import TaskDefinitionError
from fogactors.tasks.run.devices import Devices, Unit
from tests.support.errors import raises

pytestmark = pytest.mark.asyncio


class Lab:
    """A service with tasks that need two GPUs, one or a quarter of one. They record the load of each device."""

    def __init__(self):
        self.service = Service("lab")
        self.load, self.most, self.started = Counter(), Counter(), []
        self.pair, self.whole, self.quarter = (self._define(units) for units in (2, 1, 0.25))

    def _define(self, units):
        @self.service.task(name=f"run{units}", needs={"gpu": units})
        async def run(seconds: float = 1) -> list[str]:
            shares = {device.name: min(1, units) for device in current_devices()}
            self.started.append(units)
            self.load.update(shares)
            self.most |= self.load
            await anyio.sleep(seconds)
            self.load.subtract(shares)
            return sorted(shares)

        return run

    def testing(self):
        devices = Devices({"gpu": ["0", "1"]}, lambda *_: Unit())
        return self.service.testing(skip_delays=False, drain_s=0.1, devices=devices)


@pytest.mark.virtual_time
async def test_devices_are_filled_but_never_overcommitted():
    lab = Lab()
    async with lab.testing():
        calls = [task.call() for task in (lab.pair, lab.whole, lab.quarter, lab.quarter, lab.quarter)] * 10
        results = await lab.service.results(await lab.service.submit_many(calls), timeout=60)
    assert lab.most == {"0": 1, "1": 1}
    assert results[0] == ["0", "1"]


@pytest.mark.virtual_time
async def test_small_shares_do_not_starve_a_large_task():
    lab = Lab()
    async with lab.testing():
        await lab.service.submit_many(lab.quarter.call(0.3 + number % 7 / 10) for number in range(500))
        await anyio.sleep(2)
        await (await lab.pair.submit()).result(timeout=10)


@pytest.mark.virtual_time
async def test_tasks_that_wait_for_a_device_do_not_delay_others():
    lab = Lab()

    @lab.service.task(priority="low")
    async def plain() -> None: ...

    async with lab.testing():
        await lab.service.submit_many(lab.whole.call(100) for _ in range(50))
        await lab.service.results(await lab.service.submit_many(plain.call() for _ in range(50)), timeout=2)


@pytest.mark.virtual_time
async def test_large_task_does_not_block_the_child_of_a_task_that_holds_a_device():
    lab = Lab()

    @lab.service.task(needs={"gpu": 1})
    async def parent() -> None:
        await lab.pair.options(priority="high").submit()
        await anyio.sleep(1)
        await (await lab.whole.submit()).result(timeout=10)

    async with lab.testing():
        await (await parent.submit()).result(timeout=20)


async def test_stuck_thread_keeps_its_device():
    lab, release, started = Service("lab"), threading.Event(), []

    @lab.task(needs={"gpu": 1}, time_limit=0.05)
    def work() -> None:
        started.append(release.is_set())
        release.wait(10)

    async with lab.testing():
        with raises(TaskFailed, "TimeLimitExceeded"):
            await (await work.submit()).result(timeout=5)
        second = await work.submit()
        await anyio.sleep(0.2)
        release.set()
        await second.result(timeout=5)
    assert started == [False, True]


@pytest.mark.virtual_time
async def test_resource_receives_its_device_and_opens_once():
    lab, opened = Service("lab"), []

    @lab.resource
    async def encoder(device: Device):
        opened.append(device)
        yield f"model on {device.name}"

    @lab.task(needs={"gpu": 0.5})
    async def embed(model: str = use(encoder)) -> str:
        return model

    async with lab.testing():
        assert await lab.results(await lab.submit_many([embed.call()] * 5), timeout=5) == ["model on 0"] * 5
    assert opened == [Device("gpu", "0", 0)]

    with raises(TaskDefinitionError, "encoder", "needs="):
        lab.task(name="other")(embed.fn)


@pytest.mark.parametrize("needs", [{"gpu": 0}, {"gpu": 1.5}, {"gpu": "1"}, {"gpu": True}, {"GPU 0": 1}, ["gpu"], "gpu"])
async def test_invalid_needs_are_rejected(needs):
    async def work() -> None: ...

    with raises(TaskDefinitionError, "needs"):
        Service("lab").task(needs=needs)(work)


async def test_task_with_needs_cannot_be_offloaded():
    async def work() -> None: ...

    with raises(TaskDefinitionError, "needs", "offload"):
        Service("lab").task(needs={"gpu": 1}, offload=True)(work)
