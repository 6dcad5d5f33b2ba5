"""Test the `discard_expired` option."""

import anyio
import pytest

from fogactors import File, Service, TaskExpired, chain
from fogactors.errors import TaskDefinitionError
from fogactors.tasks.deadletter import DISCARDED_TTL_S
from fogactors.telemetry import MessageDeadLettered, TaskFinished, TaskStarted
from tests.support.errors import raises
from tests.support.polling import eventually
from tests.tasks.payloads.support import data, parts, pass_time

pytestmark = [pytest.mark.asyncio, pytest.mark.virtual_time]

DEADLINE_S = 5
camera = Service("camera")


@camera.task(deadline_s=DEADLINE_S, discard_expired=True, at_once=1)
async def classify(frame: File | None = None, seconds: float = 0) -> None:
    await anyio.sleep(seconds)


@camera.task(deadline_s=DEADLINE_S, discard_expired=True)
async def fail() -> None:
    raise ValueError("a planned failure")


async def keep_busy(fog) -> None:
    await classify.submit(seconds=4 * DEADLINE_S)
    await fog.recorder.wait_for(TaskStarted)


async def test_expired_task_is_counted_without_a_dead_letter():
    async with camera.testing() as fog:
        await keep_busy(fog)
        handle = await classify.submit()
        with pytest.raises(TaskExpired):
            await handle.result(60)
        await fog.recorder.wait_for(TaskFinished, state="expired")
        assert not fog.recorder.of(MessageDeadLettered)


@pytest.mark.real_time
async def test_history_does_not_list_discarded_task_as_expired():
    async with camera.testing(history=True) as fog:
        await keep_busy(fog)
        handle = await classify.options(deadline_s=0.01).submit()
        await eventually(lambda: camera.find_tasks(state="discarded"))
        assert [task.id for task in await camera.find_tasks(state="discarded")] == [handle.id]
        assert await camera.find_tasks(state="expired") == []


@pytest.mark.parametrize("is_discarded", [True, False])
async def test_files_are_deleted_only_with_a_discarded_task(is_discarded):
    async with camera.testing() as fog:
        await keep_busy(fog)
        handle = await classify.options(discard_expired=is_discarded).submit(File.from_bytes(data(0.1), "a.jpg"))
        await handle.outcome(60)
        await pass_time()
        assert bool(parts(fog)) != is_discarded


@pytest.mark.parametrize(("result_ttl", "is_kept"), [(None, False), (600, True)])
async def test_discarded_result_expires_early_by_default(result_ttl, is_kept):
    async with camera.testing() as fog:
        await keep_busy(fog)
        handle = await classify.options(result_ttl=result_ttl).submit()
        await handle.outcome(60)
        await anyio.sleep(DISCARDED_TTL_S + 1)
        assert (fog.store.result(handle.id) is not None) == is_kept


async def test_other_failures_still_become_dead_letters():
    async with camera.testing() as fog:
        await fail.submit()
        await fog.recorder.wait_for(MessageDeadLettered, reason="failed")


async def test_discarded_step_fails_its_flow():
    async with camera.testing() as fog:
        await keep_busy(fog)
        handle = await chain(classify.call()).submit()
        assert (await handle.outcome(60)).state != "succeeded"
        assert not fog.recorder.of(MessageDeadLettered)


async def test_option_must_be_a_boolean():
    with raises(TaskDefinitionError, "discard_expired", "'yes'"):
        classify.options(discard_expired="yes")
