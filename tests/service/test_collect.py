"""Reading the results of many tasks."""

import asyncio
import threading

import pytest

from fogactors import ResultTimeout, Service, TaskFailed, chain
from fogactors.errors import UsageError
from fogactors.store import Store
from fogactors.tasks.client.reader import MAX_UNAWAITED
from fogactors.testing import eventually
from tests.support.errors import raises
from tests.support.timings import fast

shop = Service("shop")
release = threading.Event()


@shop.task
async def double(number: int) -> tuple[int, int]:
    if number < 0:
        raise ValueError(number)
    return number, number


@shop.task
async def slow() -> tuple[int, int]:
    await eventually(release.is_set, "the release")
    return 0, 0


@shop.task
async def total(pair: tuple[int, int]) -> int:
    return sum(pair)


@pytest.fixture(autouse=True)
def _reset():
    release.clear()
    yield
    release.set()


@pytest.fixture
def reads(monkeypatch) -> list[int]:
    """Record the number of results that each request to the store asks for."""
    found, one, many = [], Store.result, Store.results
    monkeypatch.setattr(Store, "result", lambda store, id_: found.append(1) or one(store, id_))
    monkeypatch.setattr(Store, "results", lambda store, ids: found.append(len(ids)) or many(store, ids))
    return found


@pytest.mark.asyncio
async def test_results_are_decoded_and_keep_the_order_of_the_handles():
    async with shop.testing():
        handles = [await slow.submit(), await double.submit(1), await shop.submit(chain(double.call(2), total))]
        await handles[2].result(5)
        release.set()
        assert await shop.results([*handles, handles[1]], timeout=5) == [(0, 0), (1, 1), 4, (1, 1)]


@pytest.mark.asyncio
async def test_results_raises_the_first_failure():
    async with shop.testing():
        with raises(TaskFailed, "-1"):
            await shop.results(await shop.submit_many(double.call(n) for n in (1, -1, -2)), timeout=5)


@pytest.mark.asyncio
async def test_as_completed_yields_finished_tasks_first_even_if_they_failed():
    async with shop.testing():
        last, *others = handles = [await slow.submit(), await double.submit(-1), await double.submit(1)]
        seen = []
        async for handle in shop.as_completed(handles, timeout=10):
            seen.append(handle)
            if len(seen) == 2:
                release.set()
        assert (set(seen[:2]), seen[2:]) == (set(others), [last])


@pytest.mark.asyncio
async def test_as_completed_reports_how_many_tasks_are_unfinished():
    async with shop.testing():
        await (finished := await double.submit(1)).result(5)
        iterator = shop.as_completed([await slow.submit(), finished], timeout=0.5)
        assert await anext(iterator) is finished
        with raises(ResultTimeout, "1 of 2 tasks"):
            await anext(iterator)
        release.set()


@pytest.mark.virtual_time
@pytest.mark.asyncio
async def test_slow_loop_body_does_not_make_a_finished_task_time_out():
    async with shop.testing():
        await (first := await double.submit(1)).result(5)
        iterator = shop.as_completed([first, second := await slow.submit()], timeout=3)
        assert await anext(iterator) is first
        release.set()
        await asyncio.sleep(4)
        assert [handle async for handle in iterator] == [second]


@pytest.mark.usefixtures("in_memory")
def test_blocking_as_completed_stops_waiting_when_the_loop_is_left():
    async def count_waits(_) -> int:
        return sum(task.get_coro().__qualname__.startswith("completed.") for task in asyncio.all_tasks())

    with shop.blocking as service:
        handles = [service.submit(slow), service.submit(double, -1)]
        iterator = service.as_completed(handles, timeout=30)
        assert next(iterator) is handles[1]
        assert service.run_in_loop(count_waits) == 1
        iterator.close()
        assert service.run_in_loop(count_waits) == 0
        release.set()


@pytest.mark.expensive
@pytest.mark.usefixtures("in_memory")
def test_loop_over_blocking_handles_reads_results_in_batches(reads):
    with shop.blocking as service:
        handles = [service.submit(double, number) for number in range(200)]
        expected = service.results(handles, timeout=30)
        reads.clear()
        assert [handle.result(timeout=5) for handle in handles] == expected == [(n, n) for n in range(200)]
    assert reads == [1, 2, 4, 8, 16, 32, 64, 64, 9]


@pytest.mark.usefixtures("in_memory")
def test_results_of_discarded_handles_are_not_read(reads):
    with shop.blocking as service:
        handles = [service.submit(double, number) for number in range(6)]
        service.results(handles, timeout=30)
        del handles[2:]
        reads.clear()
        assert [handle.result(timeout=5) for handle in handles] == [(0, 0), (1, 1)]
    assert reads == [1, 1]


@pytest.mark.asyncio
async def test_idle_submitter_unsubscribes_and_resubscribes_for_a_waiter():
    async with shop.testing(timings=fast(result_poll_s=3600.0)) as fog:
        while True:
            handle = await double.submit(1)
            await eventually(lambda handle=handle: fog.store.keys(f"*result*{handle}"), "the result")
            if fog.submitter.results._unawaited >= MAX_UNAWAITED:
                break
        for _ in range(3):
            handle = await double.submit(1)
            await eventually(lambda handle=handle: fog.store.keys(f"*result*{handle}"), "the result")
        assert fog.submitter.results._unawaited == MAX_UNAWAITED
        handle = await slow.submit()
        asyncio.get_running_loop().call_later(0.05, release.set)
        assert await handle.result(10) == (0, 0)


@pytest.mark.usefixtures("in_memory")
def test_blocking_results_accepts_ids_and_rejects_other_values():
    with shop.blocking as service:
        handle = service.submit(double, 1)
        assert service.results([handle, handle.id, shop.handle(handle.id)], timeout=5) == [(1, 1), [1, 1], [1, 1]]
        assert [each.result(5) for each in service.as_completed([handle.id], timeout=5)] == [[1, 1]]
        with raises(UsageError, "list of handles"):
            service.results(handle, timeout=5)
        with raises(UsageError, "submit"):
            next(service.as_completed([double.call(1)], timeout=5))
