"""Resources, progress, steps and submissions in tasks with `process=True`."""

import asyncio
import logging
import os
import subprocess
import time
from collections.abc import AsyncIterator, Iterator
from datetime import UTC, datetime
from pathlib import Path

import anyio
import psutil
import pytest

from fogactors import Context, Event, RemoteError, Service, SoftTimeLimitExceeded, TaskFailed, chain, gather, use
from fogactors.errors import FogError, PartiallySubmitted, TaskDefinitionError
from fogactors.tasks.events import TaskRequeued
from fogactors.testing import eventually
from tests.support.errors import Mentions

pytestmark = [pytest.mark.system, pytest.mark.asyncio]

lab = Service("lab")
events: list[Event[int]] = []


@pytest.fixture
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setenv("LAB_FOLDER", str(tmp_path))
    return tmp_path


def record(text: str) -> None:
    with Path(os.environ["LAB_FOLDER"], "log").open("a") as log:
        print(text, file=log)


def fail_once_if_broken(name: str) -> None:
    if (broken := Path(os.environ["LAB_FOLDER"], f"broken {name}")).exists():
        broken.unlink()
        raise OSError("no such file")


@lab.resource
def model() -> Iterator[int]:
    fail_once_if_broken("model")
    record("open model")
    yield os.getpid()
    record("close model")


@lab.resource
async def labels() -> AsyncIterator[int]:
    fail_once_if_broken("labels")
    async with anyio.create_task_group():
        record("open labels")
        yield os.getpid()
        record("close labels")


@lab.resource
async def camera() -> AsyncIterator[list[str]]:
    """Provide a list, and fail when a task appends `unplugged` to it."""
    state = ["working"]

    async def watch() -> None:
        await eventually(lambda: "unplugged" in state, "the request to fail", timeout=60)
        raise OSError("the camera was unplugged")

    async with anyio.create_task_group() as group:
        group.start_soon(watch)
        yield state
        record("close camera")
        group.cancel_scope.cancel()


@lab.task(process=True)
def photograph(unplug: bool, state: list[str] = use(camera)) -> tuple[str, int]:
    if unplug:
        state.append("unplugged")
    return state[-1], os.getpid()


@lab.resource
async def download() -> AsyncIterator[asyncio.Future[None]]:
    yield asyncio.get_running_loop().create_future()


@lab.task(process=True)
def is_downloading(future: asyncio.Future[None] = use(download)) -> bool:
    return not future.done()


@lab.task(process=True)
def detect(first: int = use(model), second: int = use(labels)) -> bool:
    return first == second == os.getpid()


@lab.task(process=True)
def report(folder: Path, ctx: Context = Context()) -> None:
    for done in range(1001):
        ctx.progress(done / 2000, f"{done} done")
    while not (folder / "finish").exists():
        time.sleep(0.01)


@lab.task
async def echo(number: int, ctx: Context = Context()) -> tuple[int, str]:
    return number, ctx.correlation_id


@lab.on("lab.done")
async def on_done(event: Event[int]) -> None:
    events.append(event)


@lab.task(process=True, retry=1)
def in_steps(ctx: Context = Context()) -> str:
    ctx.blocking_step("record", record, "step")
    handle = ctx.blocking_step("submit", lab.blocking.submit, echo, 7)
    record(handle.id)
    assert ctx.attempt == 2
    return handle.id


@lab.task(process=True)
def fan_out() -> list[str]:
    once = echo.options(idempotency_key="once", not_before=datetime.now(UTC))
    first = asyncio.run(once.submit(0))
    assert lab.blocking.submit(once, 0) == first
    late = lab.blocking.submit(echo.options(delay_s=3600), 0)
    assert late.cancel().state == late.status().state == "cancelled"
    assert lab.blocking.publish("lab.done", 5).data == 5
    return [first, *lab.blocking.submit_many(echo.call(number) for number in range(1, 120))]


@lab.task(process=True)
def misuse() -> list[str]:
    nowhere = echo.options(tier="nowhere")
    seen: list[str] = []
    for call in (
        lambda: lab.blocking.submit(nowhere, 1),
        lambda: lab.blocking.submit_many([echo.call(1), nowhere.call(1)]),
        lambda: lab.blocking.handle("unknown").result(timeout=0.1),
        lab.blocking.nodes,
    ):
        try:
            call()
        except PartiallySubmitted as error:
            seen.append(f"{len(error.handles)} before {type(error.__cause__).__name__}")
        except FogError as error:
            seen.append(type(error).__name__)
    return seen


@pytest.mark.slow
async def test_resources_are_opened_once_and_only_in_child_process(folder: Path):
    async with lab.testing():
        for _ in range(3):
            assert await (await detect.submit()).result(timeout=30)
    assert (folder / "log").read_text().splitlines() == ["open model", "open labels", "close labels", "close model"]


@pytest.mark.parametrize("name", ["model", "labels"])
async def test_resource_that_fails_to_open_uses_no_attempt(folder: Path, name: str):
    (folder / f"broken {name}").touch()
    async with lab.testing() as fog:
        outcome = await (await detect.submit()).outcome(timeout=30)
        (requeued,) = fog.recorder.of(TaskRequeued)
    assert (outcome.state, outcome.attempts) == ("succeeded", 1)
    assert requeued.reason == Mentions(name, "no such file")


async def test_failed_resource_is_reopened_without_using_an_attempt(folder: Path):
    async with lab.testing(serve=("light",), skip_delays=False):
        _, pid = await (await photograph.submit(unplug=True)).result(timeout=30)
        await eventually((folder / "log").exists, "the resource's failure", timeout=30)
        handle = await photograph.submit(unplug=False)
        assert await handle.result(timeout=30) == ("working", pid)
        assert (await handle.outcome(timeout=30)).attempts == 1


@pytest.mark.slow
async def test_awaitable_resource_is_not_awaited():
    async with lab.testing():
        assert await (await is_downloading.submit()).result(timeout=30)


async def test_status_shows_latest_progress_of_child_process(folder: Path):
    async with lab.testing():
        handle = await report.submit(folder)
        with anyio.fail_after(30):
            while (status := await handle.status()).progress != 0.5:  # noqa: ASYNC110
                await anyio.sleep(0.05)
        assert status.note == "1000 done"
        (folder / "finish").touch()
        await handle.result(timeout=10)


async def test_retry_in_child_process_skips_completed_steps(folder: Path):
    async with lab.testing():
        submitted = await (await in_steps.submit()).result(timeout=30)
    assert (folder / "log").read_text().splitlines() == ["step", submitted, submitted]


async def test_child_process_submits_tasks_and_publishes_events():
    async with lab.testing(skip_delays=False):
        parent = await fan_out.submit()
        results = [await lab.handle(each).result(timeout=10) for each in await parent.result(timeout=30)]
        await eventually(lambda: events, "the event")
    assert results == [[number, parent.id] for number in range(120)]
    assert [(each.data, each.causation_id) for each in events] == [(5, parent.id)]


async def test_errors_keep_their_class_in_child_process():
    async with lab.testing():
        seen = await (await misuse.submit()).result(timeout=30)
    assert seen == ["NoTierFits", "1 before NoTierFits", "ResultTimeout", "UsageError"]


@lab.rpc
async def invert(number: int) -> float:
    return 1 / number


@lab.task(process=True)
def call_invert() -> tuple[str, str | None]:
    with pytest.raises(RemoteError) as raised:
        lab.blocking.call(invert, 0)
    return raised.value.type, raised.value.detail


async def test_remote_error_keeps_its_details_in_child_process():
    async with lab.testing():
        assert await (await call_invert.submit()).result(timeout=30) == ("ZeroDivisionError", "division by zero")


@lab.task(process=True)
def submit_duplicate() -> None:
    lab.blocking.submit(double.options(id="second", idempotency_key="key"), 1)


async def test_custom_id_of_a_duplicate_from_child_process_has_a_result():
    async with lab.testing():
        await double.options(idempotency_key="key").submit(1)
        await (await submit_duplicate.submit()).result(timeout=30)
        assert await lab.handle("second").result(timeout=10) == 2


@lab.task
def double(number: int) -> int:
    return 2 * number


@lab.task
def total(numbers: list[int]) -> int:
    return sum(numbers)


@lab.task(process=True, tier="light", cpu=0.5)
def wait_for_double() -> int:
    return lab.blocking.submit(double, 21).result(timeout=20)


@lab.task(process=True)
def run_flows(is_async: bool) -> tuple[list[int], int, list[str]]:
    doubles = gather(double.call(number) for number in range(3))
    flow = chain(gather(double.call(number) for number in range(3)), total)

    async def run() -> int:
        return await (await flow.submit()).result(timeout=20)

    members = (handle := lab.blocking.submit(doubles)).result(timeout=20)
    added = asyncio.run(run()) if is_async else lab.blocking.submit(flow).result(timeout=20)
    return list(members), added, [step.state for step in handle.steps()]


def query_database() -> None:
    time.sleep(60)


@lab.task(process=True, soft_time_limit=0.2, time_limit=30)
def export(cleans_up: bool) -> str:
    try:
        query_database()
    except SoftTimeLimitExceeded:
        if not cleans_up:
            raise
    return "cleaned up"


class InterruptedStream:
    """A stream that makes the soft time limit expire during a write."""

    def write(self, text: str) -> None:
        time.sleep(1.5)


@lab.task(process=True, soft_time_limit=1, time_limit=30)
def log_at_soft_limit() -> None:
    (logger := logging.getLogger("interrupted")).addHandler(logging.StreamHandler(InterruptedStream()))
    logger.warning("the handler would suppress the error")
    query_database()


@lab.task(process=True, soft_time_limit=1, time_limit=30)
def run_program() -> None:
    record(str(subprocess.Popen(["sleep", "600"]).pid))
    query_database()


@lab.task(process=True, time_limit=1)
def hang() -> None:
    query_database()


@pytest.mark.slow
async def test_child_process_releases_its_slot_while_it_waits():
    async with lab.testing(serve=("light",)):
        assert await (await wait_for_double.submit()).result(timeout=30) == 42


@pytest.mark.parametrize("is_async", [False, True])
async def test_child_process_runs_flows(is_async: bool):
    async with lab.testing():
        assert await (await run_flows.submit(is_async)).result(timeout=30) == ([0, 2, 4], 6, ["succeeded"] * 3)


async def test_task_can_catch_its_soft_time_limit():
    async with lab.testing():
        assert await (await export.submit(cleans_up=True)).result(timeout=30) == "cleaned up"


async def test_log_handler_does_not_suppress_the_soft_time_limit():
    async with lab.testing():
        assert (await (await log_at_soft_limit.submit()).outcome(timeout=60)).error.type == "SoftTimeLimitExceeded"


@pytest.mark.slow
async def test_uncaught_soft_time_limit_stops_the_programs_of_the_task(folder: Path):
    async with lab.testing():
        await (await run_program.submit()).outcome(timeout=60)
        pid = int((folder / "log").read_text())
        await eventually(lambda: not psutil.pid_exists(pid), "the exit of the program", timeout=30)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("call", "kind"), [(export.call(cleans_up=False), "SoftTimeLimitExceeded"), (hang.call(), "TimeLimitExceeded")]
)
async def test_time_limit_error_shows_where_child_process_was(call, kind: str):
    async with lab.testing():
        with pytest.raises(TaskFailed) as raised:
            await (await lab.submit(call)).result(timeout=30)
    assert raised.value.type == kind
    assert raised.value.traceback == Mentions("query_database")


@pytest.mark.parametrize("options", [{}, {"process": True, "time_limit": 5}])
async def test_soft_time_limit_that_cannot_apply_is_rejected(options):
    with pytest.raises(TaskDefinitionError, match="soft_time_limit"):
        Service("other").task(query_database, soft_time_limit=5, **options)
