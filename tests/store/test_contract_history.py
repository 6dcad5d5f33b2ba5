"""The contract of the history log, for every implementation."""

import pytest

from fogactors.store.history import CHUNK_BYTES, OVERHEAD_BYTES, Page

pytestmark = pytest.mark.asyncio


async def chunks_in(store):
    found, position = [], 0
    while chunks := (await store.history.read(position)).chunks:
        found += [chunk for _, chunk in chunks]
        position = chunks[-1][0]
    return found


async def test_reader_resumes_after_its_position(store, other):
    assert await other.history.read(0) == Page(None, [])
    await store.history.append(b"one")
    ((position, _),) = (await other.history.read(0)).chunks
    await store.history.append(b"\xff two")
    page = await other.history.read(position)
    assert (page.first, [chunk for _, chunk in page.chunks]) == (position, [b"\xff two"])


async def test_large_chunks_are_read_in_pages(store):
    chunks = [bytes([number]) * (CHUNK_BYTES - 1000) for number in range(6)]
    for chunk in chunks:
        await store.history.append(chunk)
    assert len((await store.history.read(0)).chunks) == 2
    assert await chunks_in(store) == chunks


async def test_size_limit_applies_to_all_writers(store, other):
    await other.history.limit(60, 2 * (1 + OVERHEAD_BYTES))
    for chunk in (b"a", b"b", b"c", b"d"):
        await store.history.append(chunk)
    assert await chunks_in(store) == [b"c", b"d"]


async def test_old_chunks_expire_even_if_nothing_new_is_written(store):
    await store.history.append(b"old")
    await store.history.limit(60, 1000)
    assert await chunks_in(store) == [b"old"]
    await store.history.limit(1e-6, 1000)
    assert await store.history.read(0) == Page(None, [])


async def test_no_history_is_stored_when_retention_is_zero(store):
    await store.history.limit(0, 1000)
    await store.history.append(b"secret")
    assert await chunks_in(store) == []


async def test_corrupt_index_does_not_stop_writing_or_trimming(harness, store):
    harness.execute("RPUSH", "fog:history:index:sizes", "x")
    harness.execute("HSET", "fog:history:index:state", "last", "x")
    await store.history.limit(60, 1 + OVERHEAD_BYTES)
    for chunk in (b"a", b"b"):
        await store.history.append(chunk)
    assert await chunks_in(store) == [b"b"]
