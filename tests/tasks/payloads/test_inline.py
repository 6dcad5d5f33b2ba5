"""Small files, which travel in the messages of tasks."""

import asyncio
import base64
import gzip
import io
import os
from dataclasses import dataclass
from pathlib import Path

import numpy as np
import pydantic
import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st
from msgspec import Raw

from fogactors import Durable, File, TaskArgumentError, chain
from fogactors.extend import from_untrusted_json
from fogactors.features.actors import turn
from fogactors.payloads.cache import Cache
from fogactors.payloads.references import MAX_INLINE_BYTES, describe, iter_untrusted, safe_name
from fogactors.tasks.history import records_of_task
from fogactors.wire.arrays import array_to_bytes
from fogactors.wire.calls import fingerprint, to_json
from fogactors.wire.notes import keep_notes
from fogactors.wire.requests import request_fingerprint
from fogactors.wire.secrets import Secrets
from tests.tasks.payloads.support import clear_cache, limit_disk, parts

CONTENT = b"for the task only"
ENCODED = base64.b64encode(CONTENT)


@dataclass
class Page:
    scan: File


class Form(pydantic.BaseModel):
    scan: File
    copies: int = 1


def note() -> File:
    return File.from_bytes(CONTENT, "note.txt")


@pytest.fixture
def read(service):
    @service.task
    async def read(file: File) -> str:
        with file.open() as stream:
            return stream.read().hex()

    return read


@settings(suppress_health_check=[HealthCheck.function_scoped_fixture], derandomize=True)
@given(content=st.binary(), name=st.text())
def test_any_content_and_name_arrive_without_the_cache(read, cache, content, name):
    call = read.call(File.from_bytes(content, name))
    _, arguments = read.decode_args(call.args)
    with arguments["file"].open() as stream:
        assert (arguments["file"].name, stream.read()) == (safe_name(name), content)
    assert not list(cache.glob("?" * 32))


@pytest.mark.asyncio
@pytest.mark.virtual_time
@pytest.mark.parametrize(("size", "is_stored"), [(0, False), (MAX_INLINE_BYTES, False), (MAX_INLINE_BYTES + 1, True)])
async def test_only_a_larger_file_is_stored(service, read, tmp_path, size, is_stored):
    (path := tmp_path / "scan").write_bytes(bytes(size))
    async with service.testing() as fog:
        handle = await read.options(delay_s=2).submit(File(path))
        path.unlink()
        clear_cache()
        assert bool(parts(fog)) == is_stored
        assert await handle.result(30) == "00" * size


@pytest.mark.asyncio
@pytest.mark.virtual_time
async def test_files_can_be_inside_other_values(service):
    @service.task
    async def join(page: Page, form: Form, files: set[File]) -> list[str]:
        return [file.path.read_text() for file in (page.scan, form.scan, *files)]

    async with service.testing():
        handle = await join.submit(Page(note()), Form(scan=note()), {note()})
        assert await handle.result(30) == [CONTENT.decode()] * 3


def test_file_arrives_if_only_the_sender_has_annotated_it(service, read):
    @service.task
    async def untyped(file) -> None: ...

    _, arguments = untyped.decode_args(read.call(note()).args)
    assert arguments["file"].path.read_bytes() == CONTENT


@pytest.mark.asyncio
@pytest.mark.virtual_time
async def test_many_files_become_one_payload(service):
    @service.task
    async def total(files: list[File]) -> int:
        return sum(file.size for file in files)

    async with service.testing():
        files = [File.from_bytes(b"%4000d" % number, "page") for number in range(300)]
        handle = await total.options(delay_s=2).submit(files)
        clear_cache()
        assert await handle.result(30) == 300 * 4000


@pytest.mark.asyncio
@pytest.mark.virtual_time
async def test_received_file_can_be_returned_with_its_edits(service):
    @service.task
    async def stamp(first: File, second: File) -> list[File]:
        second.path.write_text("stamped")
        return [first, second]

    async with service.testing():
        handle = await stamp.submit(note(), note())
        await handle.outcome(30)
        clear_cache()
        assert [file.path.read_bytes() for file in await handle.result(30)] == [CONTENT, b"stamped"]


@pytest.mark.asyncio
@pytest.mark.virtual_time
@pytest.mark.parametrize("sender", ["flow", "actor"])
async def test_file_of_a_flow_or_an_actor_is_a_payload(service, read, sender):
    call = read.options(delay_s=10).call(note())

    @service.actor
    class Clerk(Durable):
        async def send(self) -> str:
            return await service.submit(call)

    async with service.testing() as fog:
        handle = (
            await chain(call).submit() if sender == "flow" else service.handle(await Clerk.ref("a").ask(Clerk.send))
        )
        clear_cache()
        assert len(parts(fog)) == 1
        assert await handle.result(30) == CONTENT.hex()


@pytest.mark.asyncio
@pytest.mark.virtual_time
async def test_files_of_a_flow_do_not_count_toward_its_actors_turn(service, read, monkeypatch):
    monkeypatch.setattr(turn, "MAX_TURN_BYTES", MAX_INLINE_BYTES)

    @service.actor
    class Clerk(Durable):
        async def send(self) -> str:
            return await chain(read.call(File.from_bytes(bytes(MAX_INLINE_BYTES), "scan"))).submit()

    async with service.testing():
        flow = service.flow(await Clerk.ref("a").ask(Clerk.send))
        assert await flow.result(30) == "00" * MAX_INLINE_BYTES


@pytest.mark.asyncio
@pytest.mark.virtual_time
@pytest.mark.parametrize(
    "wrap", [lambda file: file, Page, lambda file: Form(scan=file)], ids=["file", "class", "model"]
)
async def test_returned_file_waits_for_disk_space(service, cache, monkeypatch, wrap):
    runs = []

    @service.task
    async def create() -> type(wrap(note())):
        runs.append(1)
        return wrap(note())

    async with service.testing():
        with monkeypatch.context() as patch:
            limit_disk(patch, cache, 0.00001)
            patch.setattr(Cache, "check_capacity", lambda *_: None)
            handle = await create.submit()
            await asyncio.sleep(5)
        result = await handle.result(60)
        assert (getattr(result, "scan", result).path.read_bytes(), runs) == (CONTENT, [1])


@pytest.mark.asyncio
@pytest.mark.virtual_time
async def test_history_omits_the_content(service, read):
    async with service.testing(history=True) as fog:
        handle = await read.submit(note())
        await asyncio.sleep(5)
        records = await records_of_task(fog.submitter.components.store, handle.id)
        assert {record.args for record in records} == {to_json({"file": note()})}


def test_displayed_arguments_omit_the_content(read):
    args = bytes(read.call(note()).args)
    assert ENCODED in args
    assert describe(args) == b'{"file":"(file note.txt, 17 bytes)"}'
    assert ENCODED[:8] not in Secrets("read", args).json(args[:-8])


def test_edit_of_the_displayed_arguments_keeps_the_content(read):
    args = bytes(read.call(note()).args)
    edited = Secrets("read", args).json(args).replace(b'"file"', b'"renamed"')
    assert keep_notes(edited, args) == args.replace(b'"file"', b'"renamed"')


def test_fingerprint_equals_that_of_the_stored_file(read):
    stored = Raw(to_json({"file": note()}))
    assert request_fingerprint("read", read.call(note()).args) == request_fingerprint("read", stored)


def test_key_of_a_file_needs_no_cache_and_equals_that_of_its_reference(cache):
    key = fingerprint(note())
    assert not list(cache.glob("?" * 32))
    assert key == fingerprint(Raw(to_json(note())))


def test_stream_has_a_descriptor_and_a_path():
    with note().open() as stream:
        assert Path(stream.name).read_bytes() == CONTENT
        assert os.read(stream.fileno(), 100) == CONTENT


def test_libraries_can_read_the_stream():
    with File.from_bytes(gzip.compress(CONTENT), "a.gz").open() as stream:
        assert io.TextIOWrapper(gzip.GzipFile(fileobj=stream)).read() == CONTENT.decode()
    with File.from_bytes(array_to_bytes(np.arange(5)), "a.npy").open() as stream:
        assert np.load(stream).tolist() == [0, 1, 2, 3, 4]


def test_corrupt_content_is_rejected(read):
    args = bytes(read.call(note()).args).replace(ENCODED, base64.b64encode(CONTENT.upper()))
    with pytest.raises(TaskArgumentError, match=r"the content of file note\.txt is corrupt"):
        read.decode_args(args)


def test_site_may_send_a_file_but_an_external_sender_may_not(read):
    args = bytes(read.call(note()).args)
    assert not list(iter_untrusted(args))
    with pytest.raises(ValueError, match="imitates a payload reference"):
        from_untrusted_json(args, dict[str, File])
