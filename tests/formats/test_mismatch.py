"""Data in another format is rejected, and is never reset."""

from collections.abc import Generator
from contextlib import contextmanager
from datetime import UTC, datetime
from pathlib import Path
from zlib import crc32

import pytest
from msgspec import Raw

from fogactors import Service
from fogactors.bus.base import Message
from fogactors.embedded.journal import NAME, VERSION, Journal, files
from fogactors.embedded.journal.records import TABLES
from fogactors.errors import ConfigError
from fogactors.wire.codec import encode
from fogactors.wire.messages import TaskMessage
from fogactors.wire.topology import TASK_QUEUES
from tests.support.errors import raises

pytestmark = pytest.mark.asyncio


@contextmanager
def journal_format(version: int) -> Generator[None]:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(files, "VERSION", version)
        patch.setattr(files, "READABLE_VERSIONS", (version,))
        for table in TABLES:
            patch.setattr(table, "_seeds", [crc32(f"{table.name} {version}".encode())])
        yield


@pytest.mark.parametrize("is_suspect", [False, True])
@pytest.mark.parametrize("version", [5, VERSION + 1])
async def test_data_directory_in_another_format_is_kept(tmp_path: Path, version: int, is_suspect: bool):
    with journal_format(version):
        async with Journal.open(tmp_path) as journal:
            journal.put("kind", "key", b"value")
    if is_suspect:
        files.mark_damaged(tmp_path / NAME)
    with raises(ConfigError, f"format {version}", f"format {VERSION}"):
        async with Journal.open(tmp_path):
            pass
    with journal_format(version):
        async with Journal.open(tmp_path) as journal:
            assert journal.entries["kind"] == {"key": (None, b"value")}


@pytest.mark.parametrize("is_suspect", [False, True])
async def test_upgraded_data_directory_is_rejected_by_the_old_version(tmp_path: Path, is_suspect: bool):
    with journal_format(6):
        async with Journal.open(tmp_path) as journal:
            journal.put("kind", "key", b"value")
    if is_suspect:
        files.mark_damaged(tmp_path / NAME)
    async with Journal.open(tmp_path) as journal:
        assert journal.entries["kind"] == {"key": (None, b"value")}
    with journal_format(6), raises(ConfigError, f"has data format {VERSION}"):
        async with Journal.open(tmp_path):
            pass


async def test_old_data_directory_is_not_backed_up(tmp_path: Path):
    with journal_format(6):
        async with Journal.open(tmp_path):
            pass
    with raises(ConfigError, "create the backup with that version"):
        files.copy(tmp_path, tmp_path / "backup")


@pytest.mark.virtual_time
async def test_task_with_unknown_schema_name_is_dead_lettered_intact():
    shop = Service("shop")

    @shop.task(name="echo")
    async def echo() -> None: ...

    body = encode(TaskMessage(schema="job/1", id="a-1", name=echo.name, args=Raw(b"{}"), created=datetime.now(UTC)))
    async with shop.testing() as fog:
        fog.broker.publish(TASK_QUEUES, "work.shop", Message(body, type="task"), mandatory=True)
        dead_letter = await fog.dead_letters.wait_for(reason="malformed")
    assert dead_letter.body == body
