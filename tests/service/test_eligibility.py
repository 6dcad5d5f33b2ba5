"""Test which work a worker runs, and which resources it opens."""

from __future__ import annotations

import anyio
import pytest
from msgspec import Raw

from fogactors import Durable, NoSuchService, Service, use
from fogactors.errors import StartFailed, TaskDefinitionError
from fogactors.runtime.config.settings import Settings, updated
from fogactors.service.eligibility import Eligibility
from fogactors.tasks.define.resources import Resource, opened
from tests.service.test_processes import Application, fog
from tests.support.errors import raises
from tests.support.fog import Fog
from tests.support.polling import eventually

__all__ = ["fog"]

lab = Service("eligible")


def resource(name: str) -> Resource[str]:
    def provide():
        yield name

    provide.__name__ = name
    return lab.resource(provide)


NAMES = ("unused", "plain", "labeled", "large", "device", "child", "event", "call", "job", "actor")
R = {name: resource(name) for name in NAMES}


@lab.task
def plain(_: str = use(R["plain"])) -> None: ...


@lab.task(on="gpu")
def labeled(_: str = use(R["labeled"])) -> None: ...


@lab.task(cpu=5)
def large(_: str = use(R["large"])) -> None: ...


@lab.task(needs={"eligible": 1})
def device(_: str = use(R["device"])) -> None: ...


@lab.task(on="gpu", process=True)
def child(_: str = use(R["child"])) -> None: ...


@lab.on("lab.opened")
def handle(data: int, _: str = use(R["event"])) -> None: ...


@lab.rpc(on="gpu")
def call(_: str = use(R["call"])) -> None: ...


@lab.background(on="box7")
async def job(_: str = use(R["job"])) -> None: ...


@lab.actor(on="gpu")
class Actor(Durable):
    async def read(self, _: str = use(R["actor"])) -> None: ...


def worker(**node: object) -> Eligibility:
    node = {"name": "box", "cpu": 4, "memory_mb": 1024} | node
    return Eligibility(updated(Settings(), {f"node.{key}": value for key, value in node.items()}))


@pytest.mark.parametrize(
    ("node", "expected"),
    [
        ({}, "plain event"),
        ({"labels": ("gpu",)}, "plain labeled event call actor"),
        ({"labels": ("gpu",), "dedicated": True}, "labeled call actor"),
        ({"name": "box7"}, "plain event job"),
        ({"cpu": 5}, "plain large event"),
        ({"cpu": 5, "provides": ("eligible=0",), "dedicated": True}, "device"),
    ],
)
def test_worker_opens_the_resources_of_its_work_and_unused_ones(node, expected):
    assert [each.name for each in lab.internals.resources(worker(**node))] == ["unused", *expected.split()]


def test_worker_checks_only_the_child_resources_of_its_tasks():
    assert lab.internals.child_resources(worker()) == []
    assert lab.internals.child_resources(worker(labels=("gpu",))) == [R["child"]]


def test_remote_function_rejects_an_invalid_label():
    with raises(TaskDefinitionError, "label"):
        lab.rpc(on="a.b")(lambda: None)


@pytest.mark.asyncio
@pytest.mark.virtual_time
@pytest.mark.parametrize("is_used", [True, False])
async def test_on_demand_resource_is_opened_only_if_used(is_used):
    log = []

    async def model():
        log.append("opened")
        yield 7
        log.append("closed")

    lazy = Resource[int](model)
    with anyio.fail_after(5):
        async with opened([lazy], retry_open=True, on_demand=[lazy]):
            await anyio.sleep(1)
            assert (log, lazy.is_starting) == ([], False)
            if is_used:
                with raises(StartFailed, "not open yet"):
                    _ = lazy.value
                await anyio.sleep(1)
                assert lazy.value == 7
    assert log == (["opened", "closed"] if is_used else [])


PLACED = """

import os
from pathlib import Path

from fogactors import Event, use


def note(what: str) -> str:
    name = os.environ["FOGACTORS_NODE__NAME"]
    Path(f"{what}-{name}.note").touch()
    return name


@service.resource
def model():
    yield note("opened")


@service.task(on="gpu")
def embed(name: str = use(model)) -> str:
    return name


@service.rpc(on="gpu")
def score(name: str = use(model)) -> str:
    return name


@service.rpc
def anywhere() -> str:
    return note("called")


@service.on("lab.done")
def done(event: Event[int]) -> None:
    note("handled")


@service.background
async def watch() -> None:
    note("job")
"""


async def start(fog: Fog, app: Application, name: str, *options: str):
    command = fog.start("worker", f"{app.module}:service", *options, NODE__NAME=name)
    await command.line(" is up ")
    return command


def notes(fog: Fog) -> set[str]:
    return {path.stem for path in fog.folder.glob("*.note")}


@pytest.mark.services
@pytest.mark.asyncio
async def test_worker_without_the_label_opens_the_resource_on_demand(fog: Fog):
    app = Application(fog, PLACED)
    code = app.load()
    command = await start(fog, app, "cpu")
    async with code.service:
        with pytest.raises(NoSuchService):
            await code.score.call()
        assert "opened-cpu" not in notes(fog)
        handle = await code.embed.options(on=None).submit()
        assert await handle.result(timeout=30) == "cpu"
        assert (await handle.status()).attempts == 1
    assert (await command.stop()).code == 0


@pytest.mark.slow
@pytest.mark.services
@pytest.mark.asyncio
async def test_dedicated_worker_runs_only_labeled_work(fog: Fog):
    app = Application(fog, PLACED)
    code = app.load()
    command = await start(fog, app, "special", "--label", "gpu", "--dedicated")
    async with code.service:
        waiting = await code.double.submit(21)
        await code.service.publish("lab.done", 1)
        assert await (await code.embed.submit()).result(timeout=30) == "special"
        assert await code.score.call() == "special"
        with pytest.raises(NoSuchService):
            await code.anywhere.call()
        assert (await waiting.status()).state != "succeeded"
        assert notes(fog) == {"opened-special"}

        await start(fog, app, "cpu")
        assert await waiting.result(timeout=30) == 42
        await eventually(lambda: notes(fog) == {"opened-special", "handled-cpu", "job-cpu"}, "the handler and the job")
        submitter = await code.service.internals.connection.run(_submitter)
        assert await (await submitter.submit_raw(code.embed.name, Raw(b"{}"))).result(timeout=30) == "special"
    assert (await command.stop()).code == 0


async def _submitter(client):
    return client.submitter
