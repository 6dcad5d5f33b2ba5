"""The private directories of attempts."""

import asyncio
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from fogactors import Context, Event, File, Flow, gather
from fogactors.payloads.cache import content_id, local_cache
from tests.support.polling import eventually
from tests.tasks.payloads.support import MIB, data, used_bytes

pytestmark = [pytest.mark.asyncio, pytest.mark.virtual_time]


def template() -> File:
    return File.from_bytes(b"template", "contract.odt")


async def write_next_to(path: Path, text: str) -> File:
    target = path.with_suffix(".pdf")
    target.write_text(text)
    await asyncio.sleep(1)
    return File(target)


@pytest.mark.parametrize("attribute", ["path", "readonly_path"])
async def test_tasks_may_write_next_to_the_same_input(service, attribute):
    @service.task
    async def convert(document: File, customer: str) -> File:
        return await write_next_to(getattr(document, attribute), customer)

    async with service.testing():
        handles = [await convert.submit(template(), customer) for customer in "AB"]
        assert [(await handle.result(30)).path.read_text() for handle in handles] == ["A", "B"]


async def test_tasks_may_write_next_to_a_global_file(service):
    shared = template()

    @service.task
    async def convert(customer: str) -> File:
        return await write_next_to(shared.path, customer)

    async with service.testing():
        handles = [await convert.submit(customer) for customer in "AB"]
        assert [(await handle.result(30)).path.read_text() for handle in handles] == ["A", "B"]


async def test_calls_have_private_directories(service, cache):
    paths = []

    @service.rpc
    async def convert(document: File, customer: str) -> File:
        paths.append(document.path)
        return await write_next_to(document.path, customer)

    async with service.testing():
        replies = await asyncio.gather(*(convert.call(template(), customer) for customer in "AB"))
        assert [reply.path.read_text() for reply in replies] == ["A", "B"]
        await eventually(lambda: not any(path.parent.exists() for path in paths))


async def test_event_handlers_have_private_directories(service):
    paths = set()
    for group in "ab":

        @service.on("contract.drafted", group=group)
        async def on_draft(event: Event[File]) -> None:
            paths.add(event.data.path.parent)

    async with service.testing():
        await service.publish("contract.drafted", template())
        await eventually(lambda: len(paths) == 2 and not any(path.exists() for path in paths))


@pytest.mark.parametrize(
    "change",
    [lambda path: path.write_text("changed"), lambda path: path.rename(path.with_name("moved")), Path.unlink],
    ids=["edit", "move", "delete"],
)
async def test_retry_receives_the_original_input(service, change):
    @service.task(retry=1)
    async def read(document: File, ctx: Context = Context()) -> str:
        if ctx.attempt == 1:
            change(document.path)
            raise ConnectionError
        return document.path.read_text()

    async with service.testing():
        assert await (await read.submit(template())).result(30) == "template"


async def test_returned_input_includes_its_edits(service):
    @service.task
    async def edit(document: File) -> File:
        document.path.write_text("TEMPLATE")
        return document

    async with service.testing():
        assert (await (await edit.submit(template())).result(30)).path.read_text() == "TEMPLATE"


async def test_inputs_with_one_name_have_different_paths(service):
    @service.task
    async def read(pages: list[File]) -> list[str]:
        paths = [page.path for page in pages]
        return [path.read_text() for path in paths]

    async with service.testing():
        handle = await read.submit([File.from_bytes(b"1", "page"), File.from_bytes(b"2", "page")])
        assert await handle.result(30) == ["1", "2"]


async def test_editing_an_output_does_not_affect_an_equal_output(service):
    @service.task
    async def write(is_edited: bool, ctx: Context = Context()) -> File | None:
        path = ctx.scratch_dir / "out"
        path.write_text("equal")
        file = File(path)
        if is_edited:
            path.write_text("other")
            return None
        await asyncio.sleep(5)
        return file

    async with service.testing():
        handle = await write.submit(False)
        await asyncio.sleep(1)
        await write.submit(True)
        assert (await handle.result(30)).path.read_text() == "equal"


async def test_stream_and_readonly_path_need_no_copy(service, cache):
    @service.task
    async def load(model: File) -> int:
        with model.open() as stream:
            assert stream.read() == model.readonly_path.read_bytes() == data(2)
        assert not model.readonly_path.stat().st_mode & 0o222
        return used_bytes(cache)

    async with service.testing():
        assert await (await load.submit(File.from_bytes(data(2), "model.onnx"))).result(30) == 2 * MIB


async def test_returned_flow_may_take_scratch_files(service):
    @service.task
    async def read(page: File) -> str:
        return page.path.read_text()

    @service.task
    async def split(ctx: Context = Context()) -> Flow[list[str]]:
        for name in "ab":
            (ctx.scratch_dir / name).write_text(name)
        return gather(read.call(File(path)) for path in sorted(ctx.scratch_dir.iterdir()))

    async with service.testing():
        assert await (await split.submit()).result(30) == ["a", "b"]


@pytest.mark.parametrize("outcome", ["success", "error", "time limit", "cancellation"])
async def test_directory_is_removed_after_any_outcome(service, outcome):
    directories = []

    @service.task(time_limit=20)
    async def work(ctx: Context = Context()) -> None:
        (ctx.scratch_dir / "unpacked" / "docs").mkdir(parents=True)
        (ctx.scratch_dir / "unpacked").chmod(0o500)
        directories.append((ctx.scratch_dir, ctx))  # The removal must not depend on garbage collection.
        await asyncio.sleep(100 if outcome == "time limit" else 10)
        assert outcome != "error"

    async with service.testing():
        handle = await work.submit()
        await asyncio.sleep(5)
        assert directories[0][0].exists()
        if outcome == "cancellation":
            await handle.cancel()
        await handle.outcome(60)
        await eventually(lambda: not directories[0][0].exists())


@pytest.mark.real_time
async def test_threads_of_a_task_use_its_directory(service):
    @service.task
    def locate(document: File) -> bool:
        with ThreadPoolExecutor() as pool:
            return pool.submit(lambda: document.path).result() == document.path

    async with service.testing():
        assert await (await locate.submit(template())).result(30)


async def test_worker_removes_the_directory_of_a_dead_process(service, cache):
    @service.task
    async def idle() -> None: ...

    (cache / "attempts" / "dead" / "scratch").mkdir(parents=True)
    async with service.testing():
        await eventually(lambda: not any(cache.glob("attempts/*")))


async def test_task_that_is_called_directly_has_a_scratch_directory(service):
    @service.task
    def export(ctx: Context = Context()) -> File:
        (ctx.scratch_dir / "report").write_text("total")
        return File(ctx.scratch_dir / "report")

    assert export().path.read_text() == "total"


async def test_many_equal_files_share_a_cache_entry_of_bounded_size(service):
    blank = data(0.01)

    @service.task
    async def split(ctx: Context = Context()) -> list[File]:
        paths = [ctx.scratch_dir / f"page-{number}" for number in range(100)]
        for path in paths:
            path.write_bytes(blank)
        pages = [File(path) for path in paths]
        assert len(list((local_cache().root / content_id(blank)).iterdir())) < 20
        return pages

    async with service.testing():
        pages = await (await split.submit()).result(30)
        assert [(page.name, page.path.read_bytes()) for page in pages] == [(f"page-{n}", blank) for n in range(100)]
