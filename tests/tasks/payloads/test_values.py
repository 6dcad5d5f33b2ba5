"""The encoding of large values, arrays and files, without a payload store."""

import base64
import io
import json
import math
import os
import tempfile
import tracemalloc
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import numpy as np
import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st
from numpy.typing import NDArray

from fogactors import ConfigError, Durable, File, PayloadLost, TaskArgumentError
from fogactors.payloads.cache import REHASHED_BYTES, Pin, local_cache
from fogactors.payloads.file import locate
from fogactors.payloads.local import CacheKeeper
from fogactors.payloads.references import MAX_INLINE_BYTES, Reference, describe, find_references, has_references
from fogactors.payloads.values import fit, inflate, shrink
from fogactors.wire.calls import from_json, to_json
from tests.tasks.payloads.support import MIB, data, limit_disk

BASE64 = base64.b64encode(data(0.05)).decode()
LONG = (BASE64, f'"{BASE64}', BASE64[:-2] + "B=", f"\\{BASE64}", "A" * 70_001)
texts = st.text(max_size=400) | st.integers(0, len(LONG) - 1).map(lambda at: LONG[at])
documents = st.recursive(
    texts | st.integers(), lambda inner: st.lists(inner) | st.dictionaries(texts, inner), max_leaves=6
)


@pytest.mark.expensive
@pytest.mark.filterwarnings("ignore:Generating overly large repr")
@settings(suppress_health_check=list(HealthCheck))
@given(documents, st.integers(300, 100_000))
def test_shrinking_is_lossless(document, limit):
    small = shrink(raw := to_json(document), limit)
    assert len(small) <= limit
    assert inflate(small) == raw


def test_nested_bytes_are_stored_without_base64():
    (reference,) = find_references(shrink(to_json({"scans": [{"page": data(1)}]}), 1000))
    assert local_cache().require(reference).read_bytes() == data(1)


def test_value_that_fits_a_higher_limit_is_inlined_again():
    raw = to_json({"text": "x " * MIB})
    assert fit(shrink(raw, 1000), 3 * MIB) == raw


@pytest.mark.parametrize("prefix", ["$", "\\u0024", '"\\u0024'])
def test_text_is_never_mistaken_for_a_reference(prefix):
    assert not has_references(to_json([f"{prefix}payload:json:{'a' * 32}:5:"]))


@pytest.mark.parametrize("name", ["../../etc/passwd", "/etc/passwd", "..", "", "a\\..\\b", "a\0b", "C:x", "é" * 500])
def test_received_name_cannot_leave_its_folder(name, tmp_path):
    sent = find_references(to_json(File.from_bytes(b"x", "x")))[0]
    received = from_json(Reference("file", sent.id, 1, name[:90]).encode(), File)
    assert received.save(f"{tmp_path}/out/").parent == tmp_path / "out"
    assert received.path.resolve().parents[2] == local_cache().root


@pytest.mark.parametrize("text", ["/etc/passwd", "file:///etc/passwd", "$payload:file:../../../etc/passwd:1:x"])
def test_reference_cannot_name_a_path(text):
    with pytest.raises(ValueError, match="Expected `File`"):
        from_json(json.dumps(text).encode(), File)


def test_references_are_described_by_name_and_size():
    assert describe(to_json({"photo": File.from_bytes(data(3), "cat.jpg")})) == b'{"photo":"(file cat.jpg, 3.0 MiB)"}'


@pytest.mark.parametrize(
    "array",
    [
        np.arange(6, dtype=np.float32).reshape(2, 3),
        np.asfortranarray(np.arange(600_000.0).reshape(600, 1000))[::2],
        np.array([(1, "a")], dtype=[("id", ">i4"), ("name", "U3")]),
        np.array([np.nan, np.inf]),
        np.empty((0, 3)),
    ],
    ids=["small", "large view", "structured", "not finite", "empty"],
)
@pytest.mark.parametrize("annotation", [np.ndarray, NDArray[Any], np.ndarray | None])
def test_array_keeps_its_type_shape_and_values(service, array, annotation):
    def echo(values):
        return values

    echo.__annotations__ = {"values": annotation, "return": annotation}
    task = service.task(echo)
    for received in (
        task.decode_args(task.call(array).args)[1]["values"],
        task.decode_result(task.encode_result(array)),
    ):
        assert (received.dtype, received.shape, received.tobytes()) == (array.dtype, array.shape, array.tobytes())
        assert received.flags.writeable


def test_numpy_scalar_arrives_as_a_number(service):
    @service.task
    def mean() -> float: ...

    assert mean.decode_result(mean.encode_result(np.float32(1.5))) == 1.5


def test_array_of_objects_is_rejected_instead_of_pickled(service):
    @service.task
    def total(values: np.ndarray) -> None: ...

    with pytest.raises(TaskArgumentError, match="Python objects"):
        total.call(np.array([object()]))


def test_large_argument_does_not_skip_the_checks_of_others(service):
    @service.task
    def scale(image: bytes, /, factor: int) -> None: ...

    assert scale.decode_args(scale.call(data(2), 3).args) == ((data(2),), {"factor": 3})
    with pytest.raises(TaskArgumentError, match="factor"):
        scale.call(data(2), "large")


def test_file_needs_an_annotation(service):
    @service.task
    def inspect(photo) -> None: ...

    with pytest.raises(TaskArgumentError, match="annotate it as File"):
        inspect.call(File.from_bytes(b"x", "x.jpg"))


def test_path_is_not_accepted_as_a_file(service):
    @service.task
    def inspect(photo: File) -> None: ...

    with pytest.raises(TaskArgumentError, match=r"use File\(path\)"):
        inspect.call(Path("cat.jpg"))


def test_actor_state_cannot_hold_a_file(service):
    @dataclass
    class Upload:
        photo: File

    with pytest.raises(ConfigError, match="cannot hold a File"):

        @service.actor
        class Album(Durable):
            latest: Upload | None = None

            async def add(self, upload: Upload) -> None: ...


def test_schedule_cannot_take_a_file(service):
    @service.task
    def report(template: File) -> None: ...

    service.every(minutes=5, args={"template": File.from_bytes(b"x", "x")})(report)
    with pytest.raises(ConfigError, match="cannot have a file"):
        service.schedules.declared()


def test_directory_is_rejected(tmp_path):
    with pytest.raises(OSError, match="not a regular file"):
        File(tmp_path)


@pytest.mark.parametrize("size", [10, REHASHED_BYTES + 1])
@pytest.mark.parametrize("can_link", [True, False])
def test_temporary_file_may_be_deleted_before_its_upload(size, can_link, monkeypatch):
    def reject(*_):
        raise OSError("the cache is on another file system")

    if not can_link:
        monkeypatch.setattr(os, "link", reject)
    with tempfile.TemporaryDirectory() as folder:
        Path(folder, "out.bin").write_bytes(bytes(size))
        file = File(f"{folder}/out.bin")
    assert locate(find_references(to_json(file))[0])[0].read_bytes() == bytes(size)
    assert file.size == size


@pytest.mark.parametrize("size", [MAX_INLINE_BYTES + 1, REHASHED_BYTES + 1])
def test_file_that_changes_before_its_upload_is_rejected(size, tmp_path):
    (path := tmp_path / "frame.jpg").write_bytes(bytes(size))
    (reference,) = find_references(to_json(File(path)))
    path.write_bytes(b"x" * size)
    with pytest.raises(PayloadLost, match=r"frame\.jpg was changed"):
        locate(reference)


def test_file_that_changes_before_it_is_encoded_is_rejected(tmp_path):
    (path := tmp_path / "frame.jpg").write_bytes(b"old")
    file = File(path)
    path.write_bytes(b"new")
    with pytest.raises(ValueError, match="was changed after its File was created"):
        to_json(file)


def test_temporary_file_that_was_not_flushed_is_rejected():
    with tempfile.NamedTemporaryFile("w") as stream:
        stream.write("1,9.99")
        file = File(stream.name)
    with pytest.raises(ValueError, match="close or flush the file first"):
        to_json(file)


def test_large_files_with_equal_sizes_and_times_have_different_ids(tmp_path):
    def encoded(tail: bytes) -> bytes:
        (path := tmp_path / "disk.img").write_bytes(bytes(REHASHED_BYTES) + tail)
        os.utime(path, (1e9, 1e9))
        return to_json(File(path))

    assert encoded(b"1") != encoded(b"2")


def test_stream_is_rejected_with_advice():
    with pytest.raises(TypeError, match=r"File\.from_bytes"):
        File(io.BytesIO())


def test_trim_removes_the_least_recently_used_entries():
    cache = local_cache()
    references = [cache.add("bytes", data(1, seed)) for seed in range(4)]
    for age_s, each in zip((10, 40, 30, 20), references, strict=True):
        cache.end_lease(each.id)
        used = (cache.root / each.id).stat().st_mtime - age_s
        os.utime(cache.root / each.id, (used, used))
    cache.trim(int(2.5 * MIB))
    assert [cache.find(each) is not None for each in references] == [True, False, False, True]


@pytest.mark.expensive
def test_concurrent_trims_do_not_multiply_memory_usage():
    cache = local_cache()
    count = 1000
    for number in range(count):
        cache.entry(f"{number:032x}")
    tracemalloc.start()
    try:
        with ThreadPoolExecutor(8) as threads:
            list(threads.map(cache.trim, [math.inf] * 8))
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak_bytes < 500 * count


@pytest.mark.asyncio
async def test_cache_on_a_small_disk_is_not_measured_after_every_write(monkeypatch):
    cache = local_cache()
    limit_disk(monkeypatch, cache.root, 4)
    monkeypatch.setattr(cache, "trim", Mock(wraps=cache.trim))
    keeper = CacheKeeper(budget=2048 * MIB)
    for seed in range(60):
        reference = cache.add("bytes", data(0.05, seed))
        cache.end_lease(reference.id)
        await keeper.count(reference.size)
    assert cache.trim.call_count < 20


def test_trim_keeps_entries_that_are_in_use_or_not_uploaded():
    cache = local_cache()
    waiting, pinned, unused = (cache.add("bytes", data(0.1, seed)) for seed in range(3))
    cache.end_lease(pinned.id)
    cache.end_lease(unused.id)
    with Pin(cache, pinned.id):
        cache.trim(0)
    assert [cache.find(each) is not None for each in (waiting, pinned, unused)] == [True, True, False]
