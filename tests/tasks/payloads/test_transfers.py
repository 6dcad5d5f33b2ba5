"""Large values and files in tasks, steps, flows, events and calls."""

import asyncio
import os
from dataclasses import dataclass
from pathlib import Path

import numpy as np
import pydantic
import pytest
from msgspec import Raw

from fogactors import (
    Context,
    Durable,
    Event,
    File,
    Flow,
    MessageTooLarge,
    PayloadLost,
    Results,
    RetryPolicy,
    StoreUnavailable,
    TaskFailed,
    chain,
    gather,
    track_transfers,
)
from fogactors.errors import CallTimeout, RemoteError
from fogactors.payloads.backends import Memory
from fogactors.payloads.cache import SEALED_AT, local_cache
from fogactors.payloads.client import Payloads
from fogactors.tasks.define.tiers import Tier
from tests.support.polling import eventually
from tests.tasks.payloads.support import MIB, clear_cache, data, parts, settings, stored_bytes

pytestmark = [pytest.mark.asyncio, pytest.mark.virtual_time]

ONE_SLOT = {"tiers": (Tier("light", 1.0, 1024, 1),)}
LATER = {"skip_delays": False}


@pytest.fixture
def reverse(service):
    @service.task(name="reverse")
    async def reverse(blob: bytes) -> bytes:
        return blob[::-1]

    return reverse


@pytest.fixture
def downloads(monkeypatch):
    """Delay each download of a part by `downloads.delay_s`, and fail it while `downloads.error` is set."""

    class Downloads(list):
        delay_s, error = 0.0, None

    async def read(self, copy, number):
        await asyncio.sleep(log.delay_s)
        if log.error and number >= 2:
            raise log.error
        log.append(number)
        return await original(self, copy, number)

    log, original = Downloads(), Memory.read
    monkeypatch.setattr(Memory, "read", read)
    return log


async def submit_remotely(task, *args):
    """Submit a task whose worker must download the arguments."""
    handle = await task.options(delay_s=2).submit(*args)
    clear_cache()
    return handle


async def test_large_argument_and_result_arrive_intact(service, reverse):
    async with service.testing(**LATER):
        handle = await submit_remotely(reverse, data(10))
        await handle.outcome(30)
        clear_cache()
        assert await handle.result(30) == data(10)[::-1]


async def test_bytes_and_arrays_are_stored_without_base64(service):
    @service.task
    async def measure(blob: bytes, array: np.ndarray) -> int:
        return len(blob) + array.nbytes

    async with service.testing() as fog:
        assert await (await measure.submit(data(3), np.ones(MIB // 2))).result(30) == 7 * MIB
        assert 7 * MIB < stored_bytes(fog) < 7 * MIB + 1000


async def test_message_that_fits_runs_during_a_store_outage(service):
    received = []

    @service.task
    async def take(blob: bytes) -> None:
        received.append(blob)

    async with service.testing() as fog:
        fog.store.unavailable = True
        await take.submit(data(0.749))
        await eventually(lambda: received == [data(0.749)], timeout=30)
        with pytest.raises(StoreUnavailable):
            await take.submit(data(0.751))
        fog.store.unavailable = False


async def test_files_inside_a_large_value_are_transferred(service):
    @dataclass
    class Page:
        text: str
        scan: File

    @service.task
    async def read(pages: list[Page]) -> list[str]:
        return [f"{page.scan.name} {page.scan.path.read_text()} {len(page.text)}" for page in pages]

    async with service.testing(**LATER):
        handle = await submit_remotely(read, [Page("x " * MIB, File.from_bytes(b"%d" % n, f"{n}.png")) for n in (1, 2)])
        assert await handle.result(30) == [f"1.png 1 {2 * MIB}", f"2.png 2 {2 * MIB}"]


@pytest.mark.parametrize("size", [0, 0.001, 2.5])
async def test_file_passes_through_a_chain(service, tmp_path, size):
    @service.task
    async def copy(source: File, suffix: str) -> File:
        with source.open() as stream:
            return File.from_bytes(stream.read()[::-1], source.name + suffix)

    (tmp_path / "a").write_bytes(data(size))
    async with service.testing():
        handle = await chain(copy.call(File(tmp_path / "a"), ".b"), copy.partial(suffix=".c")).submit()
        await handle.outcome(30)
        clear_cache()
        assert (await handle.result(30)).save(tmp_path) == tmp_path / "a.b.c"
    assert (tmp_path / "a.b.c").read_bytes() == data(size)


async def test_transfers_report_progress(service):
    @service.task
    async def echo(file: File) -> File:
        return file

    reports = []
    async with service.testing():
        with track_transfers(reports.append):
            handle = await echo.submit(File.from_bytes(data(2.5), "video.mp4"))
            await handle.outcome(30)
            clear_cache()
            await handle.result(30)
    assert [(each.direction, round(each.done / MIB, 1)) for each in reports] == [
        (direction, done) for direction in ("upload", "download") for done in (1, 2, 2.5)
    ]
    assert {(each.name, each.size) for each in reports} == {("video.mp4", 2.5 * MIB)}


@pytest.mark.expensive
async def test_gather_uploads_and_downloads_a_shared_value_once(service, downloads):
    @service.task
    async def pick(table: bytes, at: int) -> int:
        return table[at]

    table, uploads = data(2.5), []
    async with service.testing(**LATER):
        with track_transfers(uploads.append):
            handle = await gather(pick.options(delay_s=5).call(table, at) for at in range(50)).submit()
        clear_cache()
        assert await handle.result(60) == list(table[:50])
    assert len(uploads) == len(downloads) == 3


@pytest.mark.expensive
async def test_gather_passes_large_results_to_its_last_step(service, reverse):
    @service.task
    async def listed(blobs: list[bytes]) -> bytes:
        return b"".join(blobs)

    @service.task
    async def paged(blobs: Results[bytes]) -> bytes:
        clear_cache()
        return b"".join([each async for each in blobs])

    async with service.testing():
        for into in (listed, paged):
            handle = await gather([reverse.call(data(0.6, seed)) for seed in (1, 2)], into=into).submit()
            assert await handle.result(30) == data(0.6, 1)[::-1] + data(0.6, 2)[::-1]


async def test_results_pages_through_a_large_list(service):
    @service.task
    async def numbers() -> list[int] | Flow[list[int]]:
        return list(range(50_000))

    @service.task
    async def total(values: Results[int]) -> int:
        return sum([each async for each in values])

    async with service.testing():
        assert await (await chain(numbers.call(), total).submit()).result(30) == sum(range(50_000))


@pytest.mark.expensive
async def test_returned_flow_may_have_large_arguments(service, reverse):
    @service.task
    async def split() -> Flow[list[bytes]]:
        return gather(reverse.call(data(2, seed)) for seed in (1, 2))

    async with service.testing():
        assert await (await split.submit()).result(30) == [data(2, 1)[::-1], data(2, 2)[::-1]]


@pytest.mark.expensive
async def test_flow_survives_an_upload_that_outlasts_its_lease(service, reverse, monkeypatch):
    async def write(*args):
        await asyncio.sleep(400)
        await original(*args)

    original = Memory.write
    monkeypatch.setattr(Memory, "write", write)
    async with service.testing():
        handle = await gather(reverse.call(data(0.9, seed)) for seed in (1, 2)).submit()
        assert (await handle.outcome(3000)).state == "succeeded"


async def test_results_of_many_tasks_may_be_large(service, reverse):
    async with service.testing():
        handles = await service.submit_many(reverse.call(data(0.2, seed)) for seed in range(3))
        await asyncio.sleep(5)
        clear_cache()
        assert await service.results(handles, 30) == [data(0.2, seed)[::-1] for seed in range(3)]


async def test_later_attempt_reuses_a_large_step_result(service):
    renders = []

    async def render() -> bytes:
        renders.append(1)
        return data(2)

    @service.task(retry=1)
    async def publish(ctx: Context = Context()) -> bool:
        clear_cache()
        image = await ctx.step("render", render)
        if ctx.attempt == 1:
            raise ConnectionError
        return image == data(2)

    async with service.testing():
        assert await (await publish.submit()).result(30)
    assert renders == [1]


async def test_each_group_receives_a_large_event(service):
    received = []
    for group in ("a", "b"):

        @service.on("camera.frame", group=group)
        async def on_frame(event: Event[tuple[bytes, File]]) -> None:
            received.append((event.data[0], event.data[1].path.read_bytes()))

    async with service.testing():
        await service.publish("camera.frame", (data(2), File.from_bytes(b"raw", "frame.dng")))
        await eventually(lambda: received == [(data(2), b"raw")] * 2, timeout=30)


@pytest.mark.expensive
async def test_call_may_have_a_large_request_and_reply(service):
    @service.rpc
    async def mirror(blob: bytes) -> bytes:
        clear_cache()
        return blob[::-1]

    async with service.testing():
        assert await mirror.call(data(3)) == data(3)[::-1]


async def test_call_times_out_during_the_download_of_its_reply(service, downloads, monkeypatch):
    async def fetch(self, raw):
        clear_cache()
        return await original(self, raw)

    @service.rpc
    async def render() -> bytes:
        return data(2)

    original = Payloads.fetch
    monkeypatch.setattr(Payloads, "fetch", fetch)
    async with service.testing():
        await render.call()
        downloads.delay_s = 100
        with pytest.raises(CallTimeout, match="the handler has run"):
            await render.options(timeout=10).call()


@pytest.mark.real_time
async def test_actor_may_submit_a_large_task(service):
    received = []

    @service.task
    async def take(blob: bytes) -> None:
        received.append(blob)

    @service.actor
    class Camera(Durable):
        async def shoot(self) -> None:
            await take.submit(data(2))

    async with service.testing():
        await Camera.ref("door").ask(Camera.shoot)
        await eventually(lambda: received == [data(2)], timeout=30)


@pytest.mark.expensive
async def test_unique_task_compares_large_arguments(service, reverse):
    unique = reverse.options(unique="args", delay_s=5)
    async with service.testing(**LATER):
        first, same, other = [await unique.submit(data(2, seed)) for seed in (1, 1, 2)]
    assert first == same != other


async def test_limit_key_may_be_inside_a_large_argument(service):
    @service.task(at_once=1, per="scan.camera")
    async def check(scan: dict[str, str]) -> int:
        return len(scan["text"])

    async with service.testing(**LATER):
        assert await (await submit_remotely(check, {"camera": "door", "text": "x " * MIB})).result(30) == 2 * MIB


# -- scheduling


async def test_download_holds_no_capacity(service, reverse, downloads):
    downloads.delay_s = 100
    async with service.testing(**ONE_SLOT, **LATER):
        large = await submit_remotely(reverse, data(1))
        await asyncio.sleep(5)
        assert await (await reverse.submit(b"ab")).result(5) == b"ba"
        assert (await large.status()).state == "waiting"


@pytest.mark.expensive
async def test_time_limit_starts_after_the_download(service, reverse, downloads):
    downloads.delay_s = 100
    async with service.testing(**LATER):
        handle = await submit_remotely(reverse.options(time_limit=1), data(1))
        assert (await handle.outcome(300)).state == "succeeded"


@pytest.mark.expensive
async def test_worker_leaves_most_downloads_in_the_broker(service, reverse, downloads):
    downloads.delay_s = 100
    async with service.testing(**ONE_SLOT, **LATER) as fog:
        await service.submit_many(reverse.options(delay_s=2).call(data(0.8, seed)) for seed in range(12))
        clear_cache()
        await asyncio.sleep(30)
        assert (await fog.load()).waiting <= 3


@pytest.mark.expensive
async def test_cancellation_stops_a_download(service, reverse, downloads):
    downloads.delay_s = 100
    async with service.testing(**LATER):
        handle = await submit_remotely(reverse, data(1))
        await asyncio.sleep(5)
        assert (await handle.cancel()).found == "waiting"
        await asyncio.sleep(200)
    assert not downloads


@pytest.mark.expensive
async def test_cache_stays_within_its_budget(service, reverse):
    async with service.testing(settings=settings(cache_mb=6)):
        for seed in range(8):
            await (await reverse.submit(data(1, seed))).result(30)
        assert sum(each.stat().st_size for each in local_cache().root.glob("*/data")) <= 6 * MIB


# -- failures


@pytest.mark.expensive
async def test_outage_uses_no_attempt_and_the_download_resumes(service, reverse, downloads):
    downloads.error = StoreUnavailable("the store is restarting")
    async with service.testing(**LATER) as fog:
        handle = await submit_remotely(reverse, data(3.5))
        await asyncio.sleep(100)
        assert "restarting" in (await fog.submitter.components.payloads.index.report()).error
        downloads.error = None
        result = await handle.outcome(300)
    assert (result.state, result.attempts) == ("succeeded", 1)
    assert sorted(downloads) == [0, 1, 2, 3]


@pytest.mark.parametrize("fault", ["unavailable", "full"])
async def test_result_waits_for_the_store_without_running_again(service, fault):
    runs = []

    @service.task
    async def render() -> bytes:
        runs.append(1)
        setattr(fog.store, fault, True)
        return data(1)

    async with service.testing() as fog:
        handle = await render.submit()
        await asyncio.sleep(30)
        setattr(fog.store, fault, False)
        assert await handle.result(30) == data(1)
    assert runs == [1]


def damage(fog, problem):
    key = parts(fog)[1]
    if problem == "corrupt":
        fog.store.execute("SET", key, b"?" + fog.store.execute("GET", key)[1:])
    else:
        fog.store.execute("DEL", key)


@pytest.mark.parametrize("problem", ["corrupt", "not in the payload store"])
async def test_damaged_payload_produces_a_dead_letter(service, reverse, problem):
    async with service.testing(**LATER) as fog:
        handle = await submit_remotely(reverse.options(retry=3), data(2))
        damage(fog, problem)
        with pytest.raises(TaskFailed, match=problem):
            await handle.result(30)
        await eventually(lambda: len(fog.dead_letters) == 1)
        assert (fog.dead_letters[0].error.type, fog.dead_letters[0].attempts) == ("PayloadLost", 0)


async def test_resubmission_repairs_a_damaged_payload(service, reverse):
    async with service.testing(**LATER) as fog:
        handle = await submit_remotely(reverse, data(2))
        damage(fog, "corrupt")
        await handle.outcome(30)
        assert await (await submit_remotely(reverse, data(2))).result(30) == data(2)[::-1]


async def test_corrupt_cache_entry_is_downloaded_again(service, reverse):
    async with service.testing(**LATER):
        handle = await reverse.options(delay_s=2).submit(data(2))
        (path,) = local_cache().root.glob("*/data")
        path.chmod(0o644)
        path.write_bytes(bytes(2 * MIB))
        assert await handle.result(30) == data(2)[::-1]


async def test_missing_result_payload_raises_payload_lost(service, reverse):
    async with service.testing() as fog:
        await (handle := await reverse.submit(data(0.5))).outcome(30)
        fog.store.execute("DEL", *parts(fog))
        clear_cache()
        with pytest.raises(PayloadLost, match=r"binary, 512\.0 KiB"):
            await handle.result(30)


async def test_event_with_a_missing_payload_produces_a_dead_letter(service, downloads):
    @service.on("camera.frame")
    async def on_frame(event: Event[bytes]) -> None: ...

    async with service.testing() as fog:
        await service.publish("camera.frame", data(2))
        clear_cache()
        damage(fog, "missing")
        await eventually(lambda: len(fog.dead_letters) == 1, timeout=30)
        assert fog.dead_letters[0].error.type == "PayloadLost"


@pytest.mark.expensive
async def test_event_waits_for_the_store_without_using_an_attempt(service, downloads):
    attempts = []

    @service.on("camera.frame", retry=0)
    async def on_frame(event: Event[bytes]) -> None:
        attempts.append(event.attempt)

    downloads.error = StoreUnavailable("the store is restarting")
    async with service.testing(**LATER):
        await service.publish("camera.frame", data(3))
        clear_cache()
        await asyncio.sleep(100)
        assert not attempts
        downloads.error = None
        await eventually(lambda: attempts == [1], timeout=60)


async def test_value_that_can_never_fit_is_rejected_at_once(service, reverse):
    async with service.testing(settings=settings(memory_mb=16)) as fog:
        started = fog.now()
        with pytest.raises(MessageTooLarge, match=r"4\.0 MiB.*3\.2 MiB.*\[payloads\] url"):
            await reverse.submit(data(4))
        assert (fog.now() - started).total_seconds() < 1


@pytest.mark.parametrize(
    ("value", "reason"), [(data(4), r"\[payloads\] url"), (object(), "not JSON")], ids=["large", "object"]
)
async def test_unstorable_result_fails_the_task_without_a_retry(service, value, reason):
    @service.task(retry=RetryPolicy(attempts=3))
    async def render():
        return value

    async with service.testing(settings=settings(memory_mb=16)):
        with pytest.raises(TaskFailed, match=f"ran, but its result cannot be stored.*{reason}"):
            await (handle := await render.submit()).result(30)
        assert (await handle.outcome(0.1)).attempts == 1


async def test_reply_that_can_never_fit_is_reported_to_the_caller(service):
    @service.rpc
    async def render() -> bytes:
        return data(4)

    async with service.testing(settings=settings(memory_mb=16)):
        with pytest.raises(RemoteError, match="reply is too large"):
            await render.call()


@pytest.mark.expensive
async def test_mismatched_large_argument_waits_for_another_worker(service, reverse):
    async with service.testing(unknown_for_s=60, **LATER) as fog:
        handle = await fog.submitter.submit_raw("reverse", Raw(b'{"blob":[%b1]}' % (b"1," * MIB)))
        await asyncio.sleep(30)
        assert not (await handle.status()).is_finished
        with pytest.raises(TaskFailed, match="argument 'blob'"):
            await handle.result(120)


class Scan(pydantic.BaseModel):
    pages: list[File]


async def test_pydantic_model_may_contain_files(service):
    @service.task
    async def reorder(scan: Scan) -> Scan:
        return Scan(pages=scan.pages[::-1])

    async with service.testing(**LATER):
        handle = await submit_remotely(reorder, Scan(pages=[File.from_bytes(each, "page") for each in (b"1", b"2")]))
        assert [each.path.read_bytes() for each in (await handle.result(30)).pages] == [b"2", b"1"]


async def test_task_without_a_return_annotation_may_return_files(service):
    @service.task
    async def export():
        return {"rows": 1, "files": [File.from_bytes(b"1,9.99", "report.csv")]}

    async with service.testing():
        result = await (await export.submit()).result(30)
        assert (result["rows"], result["files"][0].path.read_bytes()) == (1, b"1,9.99")


async def test_task_that_returns_a_path_instead_of_a_file_fails(service):
    @service.task
    async def export() -> File:
        return Path("report.csv")

    async with service.testing():
        with pytest.raises(TaskFailed, match=r"use File\(path\)"):
            await (await export.submit()).result(30)


@pytest.mark.expensive
async def test_file_that_changes_during_its_upload_is_rejected(service, tmp_path):
    @service.task
    async def inspect(video: File) -> None: ...

    (path := tmp_path / "video").write_bytes(data(7))
    async with service.testing():
        with track_transfers(lambda _: path.write_bytes(data(7, 1))), pytest.raises(PayloadLost, match="during its"):
            await inspect.submit(File(path))


async def test_damaged_file_in_the_cache_is_downloaded_again(service):
    @service.task
    async def read(note: File) -> str:
        return note.path.read_text()

    async with service.testing(**LATER):
        handle = await read.options(delay_s=2).submit(note := File.from_bytes(b"hello" * 1000, "note"))
        (path := note.readonly_path).chmod(0o644)
        path.write_bytes(bytes(5000))
        os.utime(path, (SEALED_AT, SEALED_AT))  # A power failure changes the content without changing the time.
        assert await handle.result(30) == "hello" * 1000
