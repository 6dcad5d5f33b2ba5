"""A submitter that waits for its tasks receives small results in their notifications."""

import anyio
import pytest
from msgspec import Raw, json

from fogactors import Service
from fogactors.embedded.store.local import LocalTransport
from fogactors.embedded.store.registry import local_store
from fogactors.errors import ResultExpired, TaskFailed
from fogactors.store import Store, done_channel
from fogactors.store.results import SMALL_BYTES, ResultsReady
from fogactors.tasks.client import push, reader
from fogactors.util.clock import utc_now
from fogactors.wire.messages import TaskResult
from tests.support.notifications import token
from tests.tasks import fog_tasks as tasks
from tests.tasks.harness import fog, virtual


@pytest.fixture
def reads(monkeypatch) -> list[str]:
    """Make the store publish after its commit, as Redis does, and return the IDs of the results that are looked up."""
    ids, read = [], Store.result
    monkeypatch.setattr(LocalTransport, "publishes_after_commit", True)
    monkeypatch.setattr(Store, "result", lambda self, task_id: (ids.append(task_id), read(self, task_id))[1])
    return ids


async def wait_once(system) -> None:
    await (await system.submit(tasks.note, "first")).result(5)


@virtual
async def test_result_arrives_without_a_lookup(reads):
    async with fog() as system:
        await wait_once(system)
        handle = await system.submit(tasks.note, "pushed")
        assert await handle.result(5) == "pushed"
        assert handle not in reads


@virtual
async def test_public_channel_never_carries_a_result(reads):
    async with fog() as system, local_store(system.store).listen(done_channel(system.submitter.new_id())) as public:
        await wait_once(system)
        await (await system.submit(tasks.note, "secret")).result(5)
        await (await system.submit(tasks.note, "secret" * SMALL_BYTES)).result(5)
        assert "secret" not in await anext(public) + await anext(public)


@virtual
async def test_result_cannot_be_forged_without_the_task_id(reads):
    async with fog() as system:
        await wait_once(system)
        handle = await system.submit(tasks.doze, "real", 1)
        forged = TaskResult(task_id="guess", name="t", state="succeeded", value=Raw(b'"forged"'), finished=utc_now())
        payload = json.encode(ResultsReady([token(handle)], forged)).decode()
        await local_store(system.store).notify(done_channel(handle), payload)
        assert await handle.result(5) == "real"


@virtual
async def test_large_result_is_read_from_the_store(reads):
    async with fog() as system:
        await wait_once(system)
        handle = await system.submit(tasks.note, text := "x" * SMALL_BYTES)
        assert await handle.result(5) == text
        assert handle in reads


@virtual
async def test_result_is_not_pushed_before_it_is_durable(reads, monkeypatch):
    monkeypatch.setattr(LocalTransport, "publishes_after_commit", False)
    async with fog() as system:
        await wait_once(system)
        await (handle := await system.submit(tasks.note, "read")).result(5)
        assert handle in reads


@virtual
async def test_pushed_result_can_expire_after_its_first_read(reads):
    async with fog() as system:
        await wait_once(system)
        handle = await system.submit(tasks.note.options(result_ttl=1), "pushed")
        await handle.result(5)
        await anyio.sleep(2)
        with pytest.raises(ResultExpired):
            await handle.result(5)


@virtual
async def test_only_one_result_is_pushed_for_each_wait(reads):
    async with fog() as system:
        await wait_once(system)
        handles = []
        for number in range(3):
            handles.append(await system.submit(tasks.note, f"{number}"))
            await anyio.sleep(1)
        assert [await each.result(5) for each in handles] == list("012")
        assert [each in reads for each in handles] == [False, True, True]


@pytest.mark.usefixtures("in_memory")
def test_blocking_caller_receives_values_and_errors(reads, monkeypatch):
    for module in (push, reader):  # A busy machine must not cause a lookup.
        monkeypatch.setattr(module, "FIRST_READ_S", 30.0)
    service = Service("pushes")

    @service.task
    def divide(a: int, b: int) -> float:
        return a / b

    with service.blocking as client:
        client.submit(divide, 1, 1).result(60)
        handles = [handle for a in range(60) if (handle := client.submit(divide, a, 2)).result(60) == a / 2]
        with pytest.raises(TaskFailed, match="ZeroDivisionError"):
            client.submit(divide, 1, 0).result(60)
    assert (len(handles), set(handles) & set(reads)) == (60, set())
