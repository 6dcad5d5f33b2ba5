"""Test devices and batches on real servers, with workers in separate processes."""

# ruff: noqa: T201 - measurements

import random
from collections import Counter
from pathlib import Path
from uuid import uuid4

import anyio
import pytest

from tests.service.test_processes import Application, dead_letters, fog
from tests.support.fog import Fog

__all__ = ["fog"]

pytestmark = [pytest.mark.services, pytest.mark.asyncio]

DEVICES = """

import os
import time

from fogactors import Device, current_devices, use


def occupy(share: float) -> None:
    def note(change: float) -> None:
        with open("runs.txt", "a") as file:
            for name in [device.name for device in current_devices()] or ["none"]:
                file.write(f"{time.monotonic()} {os.getpid()} {os.environ['WORKER']} {name} {change}\\n")

    note(share)
    time.sleep(0.02)
    note(-share)


@service.resource
def model(device: Device):
    yield device.name


@service.task
def plain() -> None:
    occupy(0)


@service.task(needs={"gpu": 0.25})
def quarter(name: str = use(model)) -> None:
    assert name == current_devices()[0].name
    occupy(0.25)


@service.task(needs={"gpu": 2})
def pair() -> None:
    occupy(1)


@service.task(needs={"gpu": 1}, process=True)
def child(name: str = use(model)) -> None:
    [device] = current_devices()
    assert (os.environ["CUDA_VISIBLE_DEVICES"], name, device.index) == (device.name, device.name, 0)
    occupy(1)
"""

POISON = """

import os


def double_all(items: list[tuple[int, str]]) -> list[int]:
    for _, poison in items:
        if poison == "exit":
            os._exit(1)
        if poison:
            raise ValueError(poison)
    return [2 * number for number, _ in items]


in_thread = service.task(name="in_thread", batch=32)(double_all)
in_process = service.task(name="in_process", batch=32, process=True)(double_all)
"""


@pytest.fixture
def gpus():
    """Return four unit names that no other test uses."""
    prefix = uuid4().hex
    yield [f"{prefix}.{number}" for number in range(4)]
    for path in Path("/dev/shm").glob(f"fogactors-device-gpu-{prefix}.*"):
        path.unlink()


@pytest.mark.timeout(600)
@pytest.mark.parametrize(("count", "kills"), [(100, 0), pytest.param(2000, 4, marks=pytest.mark.slow)])
async def test_workers_share_devices_without_overcommitting_them(fog: Fog, gpus, count, kills):
    rng, app = random.Random(1), Application(fog, DEVICES)
    code = app.load()
    provided = {"a": gpus[:2], "b": gpus[1:3], "c": []} if kills else {"a": gpus[:2]}  # Two workers share a device.

    def start(name):
        options = ["--provides", f"gpu={','.join(provided[name])}"] if provided[name] else []
        return fog.start("worker", f"{app.module}:service", "--processes", "2", *options, via=("env", f"WORKER={name}"))

    workers = {name: start(name) for name in provided}
    async with code.service as service:
        tasks = rng.choices([code.plain, code.quarter, code.pair, code.child], [4, 4, 1, 2], k=count)
        handles = await service.submit_many(task.call() for task in tasks)
        for name in "abab"[:kills]:
            await workers[name].line(" is up ")
            await anyio.sleep(2)
            workers[name].kill9()
            workers[name] = start(name)
        await service.results(handles, timeout=500)

    rows = [line.split() for line in (fog.folder / "runs.txt").read_text().splitlines()]
    unfinished = Counter()
    for _, pid, worker, name, change in rows:
        assert name in (*provided[worker], "none")
        unfinished[pid, name] += float(change)
    last_seen = {pid: float(at) for at, pid, *_ in rows}
    changes = [(float(at), 0, name, float(change)) for at, _, _, name, change in rows]
    changes += [(last_seen[pid], 1, name, -share) for (pid, name), share in unfinished.items()]
    load, most = Counter(), Counter()
    for _, _, name, change in sorted(changes):
        load[name] += change
        most[name] = max(most[name], load[name])
    print(Counter(worker for _, _, worker, _, _ in rows), sum(map(bool, unfinished.values())), "were interrupted")
    assert +most == dict.fromkeys({name for names in provided.values() for name in names}, 1)


@pytest.mark.timeout(600)
@pytest.mark.parametrize(
    ("task", "poison"),
    [
        ("in_process", "exit"),
        pytest.param("in_process", "raise", marks=pytest.mark.slow),
        pytest.param("in_thread", "raise", marks=pytest.mark.slow),
        pytest.param("in_thread", "exit", marks=pytest.mark.slow),
    ],
)
async def test_poison_item_among_1000_is_the_only_dead_letter(fog: Fog, task, poison):
    app = Application(fog, POISON)
    code = app.load()
    await app.worker()
    before = await dead_letters(fog.services)
    async with code.service as service:
        calls = [getattr(code, task).call((number, poison if number == 500 else "")) for number in range(1000)]
        handles = await service.submit_many(calls)
        assert (await handles.pop(500).outcome(timeout=300)).state in ("failed", "worker_lost")
        assert await service.results(handles, timeout=300) == [2 * number for number in range(1000) if number != 500]
    assert await dead_letters(fog.services) == before + 1
