"""Tests for the `batch` option, using the test kit."""

import anyio
import pytest

from fogactors import Context, File, Retry, Service, Skip, TaskCancelled, TaskExpired, TaskFailed, chain, gather
from fogactors.errors import TaskArgumentError, TaskDefinitionError
from tests.support.errors import raises
from tests.support.polling import eventually

pytestmark = [pytest.mark.virtual_time, pytest.mark.asyncio]


class Lab:
    """A service whose task `double` records its batches. With `needs`, the test kit runs one batch at a time."""

    def __init__(self, run_s=0.0, **options):
        self.service = Service("lab")
        self.batches, self.raising, self.returning = [], {}, {}

        @self.service.task(**{"batch": 8, "within_s": 0.5, "needs": {"gpu": 1}, **options})
        async def double(numbers: list[int]) -> list[int | Exception]:
            self.batches.append(sorted(numbers))
            await anyio.sleep(run_s)
            for number in numbers:
                if number < 0:
                    await anyio.sleep_forever()
                if number in self.raising:
                    raise self.raising[number]
            return [self.returning.pop(number, 2 * number) for number in numbers]

        self.double = double

    def testing(self):
        return self.service.testing(skip_delays=False, drain_s=0.1)

    async def outcomes(self, numbers):
        handles = await self.service.submit_many(map(self.double.call, numbers))
        return [await handle.outcome(timeout=600) for handle in handles]


@pytest.mark.parametrize(
    "options", [{}, {"needs": None}, {"per": "numbers"}, {"rate": "1000/s"}, {"deadline_s": 60}, {"unique": "args"}]
)
async def test_items_share_calls_and_get_their_own_results(options):
    lab = Lab(run_s=0.3, **options)
    async with lab.testing():
        handles = await lab.service.submit_many(map(lab.double.call, range(100)))
        assert await lab.service.results(handles, timeout=60) == list(range(0, 200, 2))
    assert [len(batch) for batch in lab.batches] == [8] * 12 + [4]


async def test_lone_item_waits_for_within_s():
    lab = Lab()
    async with lab.testing():
        await lab.outcomes([1])
        started = anyio.current_time()
        await lab.outcomes([1])
        assert anyio.current_time() - started == pytest.approx(0.5, abs=0.05)


async def test_gathering_batch_does_not_delay_other_tasks():
    lab = Lab(within_s=30, needs=None)

    @lab.service.task
    async def plain() -> None: ...

    async with lab.testing():
        await lab.double.submit(1)
        await (await plain.submit()).result(timeout=1)


async def test_batch_occupies_one_reservation():
    lab = Lab(run_s=10, needs=None, cpu=0.25)
    async with lab.testing() as fog:
        await lab.service.submit_many(map(lab.double.call, range(8)))
        await eventually(lambda: lab.batches, "the batch")
        assert (await fog.load()).cpu_used == 0.25


async def test_higher_priorities_enter_first():
    lab = Lab(run_s=5)
    async with lab.testing():
        handles = await lab.service.submit_many(map(lab.double.call, range(24)))
        await eventually(lambda: lab.batches, "the first batch")
        handles += await lab.service.submit_many(lab.double.options(priority="high").call(n) for n in range(100, 105))
        await lab.service.results(handles, timeout=60)
    assert (lab.batches[1][3:], len(lab.batches[1])) == ([100, 101, 102, 103, 104], 8)


async def test_returned_error_fails_or_retries_only_its_item():
    lab = Lab(retry=1)
    lab.returning = {1: ValueError("once"), 2: Skip(), 3: "text"}
    async with lab.testing():
        outcomes = await lab.outcomes(range(4))
    assert [(each.state, each.attempts, each.skipped) for each in outcomes] == [
        ("succeeded", 1, False),
        ("succeeded", 2, False),
        ("succeeded", 1, True),
        ("failed", 1, False),
    ]
    assert lab.batches == [[0, 1, 2, 3], [1]]


@pytest.mark.parametrize("poison", [5, -1], ids=["raises", "hangs"])
async def test_poison_item_is_the_only_dead_letter(poison):
    lab = Lab(time_limit=2)
    lab.raising = {5: ValueError("poison")}
    numbers = [*range(10, 30), poison, *range(30, 50)]
    async with lab.testing() as fog:
        outcomes = await lab.outcomes(numbers)
        assert [letter.task_id for letter in fog.dead_letters] == [outcomes[20].task_id]
    assert {each.attempts for each in outcomes} == {1}
    assert sum(each.state == "succeeded" for each in outcomes) == 40


async def test_injected_failure_affects_one_item():
    lab = Lab()
    async with lab.testing() as fog:
        fog.fail_next(lab.double, ValueError())
        assert sorted(each.state for each in await lab.outcomes(range(3))) == ["failed", "succeeded", "succeeded"]


async def test_batch_is_not_divided_when_its_executor_is_killed():
    lab = Lab(run_s=5)
    async with lab.testing() as fog:
        handles = await lab.service.submit_many(map(lab.double.call, range(8)))
        await eventually(lambda: lab.batches, "the batch")
        for tier in fog.tiers.names:
            fog.kill(f"tier-executor-{tier}")
        await lab.service.results(handles, timeout=60)
    assert [len(batch) for batch in lab.batches] == [8, 8]


async def test_raised_retry_applies_to_all_items():
    lab = Lab()
    lab.raising = {1: Retry(reason="the database is down")}
    async with lab.testing():
        assert {each.error.message for each in await lab.outcomes(range(4))} == {"the database is down"}
    assert len(lab.batches) == 1


async def test_wrong_number_of_results_is_reported():
    lab = Service("lab")

    @lab.task(batch=4)
    async def short(numbers: list[int]) -> list[int]:
        return numbers[1:]

    async with lab.testing():
        with raises(TaskFailed, "one result per item"):
            await (await short.submit(1)).result(timeout=5)


async def test_cancelled_and_expired_items_do_not_run():
    lab = Lab(run_s=5, within_s=2)
    async with lab.testing():
        kept, cancelled = await lab.service.submit_many(map(lab.double.call, (1, 2)))
        await anyio.sleep(0.5)
        await cancelled.cancel()
        await eventually(lambda: lab.batches, "the batch")
        late = await lab.double.options(deadline_s=1).submit(3)
        assert await kept.result(timeout=10) == 2
        for handle, error in ((cancelled, TaskCancelled), (late, TaskExpired)):
            with pytest.raises(error):
                await handle.result(timeout=10)
    assert lab.batches == [[1]]


async def test_call_is_interrupted_once_all_its_items_are_cancelled():
    lab = Lab()
    async with lab.testing():
        handles = await lab.service.submit_many(map(lab.double.call, (-1, -2)))
        await eventually(lambda: lab.batches, "the batch")
        for handle in handles:
            await handle.cancel()
        assert await (await lab.double.submit(3)).result(timeout=5) == 6


async def test_members_of_flows_share_batches():
    lab = Lab()
    async with lab.testing():
        flow = gather(chain(lab.double.call(number), lab.double) for number in range(8))
        assert await (await flow.submit()).result(timeout=10) == list(range(0, 32, 4))
    assert [len(batch) for batch in lab.batches] == [8, 8]


async def test_items_and_results_may_be_files():
    lab = Service("lab")

    @lab.task(batch=4, within_s=0.5)
    async def upper(files: list[File]) -> list[File]:
        return [File.from_bytes(file.path.read_bytes().upper(), f"{len(files)}.txt") for file in files]

    async with lab.testing():
        handles = await lab.submit_many(upper.call(File.from_bytes(text.encode(), "a.txt")) for text in "abc")
        files = await lab.results(handles, timeout=10)
        assert [(file.name, file.path.read_text()) for file in files] == [("3.txt", text) for text in "ABC"]


async def test_direct_call_takes_a_list_and_a_submission_takes_an_item():
    lab = Lab()
    assert await lab.double([1, 2]) == [2, 4]
    with raises(TaskArgumentError, "int"):
        lab.double.call([1, 2])


async def single(number: int) -> list[int]: ...
async def pair(numbers: list[int], factor: int) -> list[int]: ...
async def optional(numbers: list[int] = ()) -> None: ...
async def with_context(numbers: list[int], ctx: Context = Context()) -> None: ...


@pytest.mark.parametrize(
    ("function", "options", "text"),
    [
        (single, {"batch": 2}, "takes a list"),
        (pair, {"batch": 2}, "use a tuple or a dataclass"),
        (optional, {"batch": 2}, "without a default"),
        (with_context, {"batch": 2}, "no Context"),
        (pair, {"batch": 0}, "from 1 to"),
        (pair, {"batch": 2, "within_s": 600}, "within_s"),
        (pair, {"within_s": 1}, "requires batch"),
    ],
)
async def test_invalid_definition_is_rejected(function, options, text):
    with raises(TaskDefinitionError, text):
        Service("lab").task(**options)(function)
