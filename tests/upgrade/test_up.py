"""`fogactors up` continues the work in a data directory of an earlier version."""

from __future__ import annotations

import shutil
import sys
from pathlib import Path

import anyio
import pytest

from tests.cli.test_up import running
from tests.support.polling import eventually
from tests.upgrade.fixture import HERE, IDS, restore
from tests.upgrade.shop import echo, shop


def runs() -> list[str]:
    return Path("runs.log").read_text().splitlines()


async def command(*words: str) -> None:
    await anyio.run_process([sys.executable, "-m", "fogactors", *words], stderr=None)


async def run_to_completion(ids: dict[str, str]) -> None:
    """Run `up` on `./data`, and check that exactly the unfinished work runs."""
    shutil.copy(HERE / "shop.py", ".")
    for name in ("gate", "runs.log"):
        await anyio.Path(name).write_text("")
    with running("up", "shop:shop", "--no-live", "--data", "data", until="worker-shop is up"):
        async with shop:
            assert await shop.handle(ids["result"]).result(30) == "finished ✓"
            assert await shop.flow(ids["finished_flow"]).result(30) == [100, 120]
            assert await echo.options(idempotency_key="order-é").submit("duplicate") == ids["result"]
            await command("dlq", "replay", ids["dead"])
            assert runs() == []  # The queue is still paused.
            await command("resume", "--queue", "work.shop")
            assert await shop.flow(ids["flow"]).result(60) == 16
            assert await shop.handle(ids["checkout"]).result(60) == ["charge", "ship"]
            for name in ("queued 1", "queued 2", "delayed"):
                assert await shop.handle(ids[name]).result(60) == name
            # One scheduled run may have been queued before the crash.
            await eventually(lambda: "replayed" in runs() and runs().count("scheduled") >= 2)
    expected = ["delayed", "double 6", "queued 1", "queued 2", "replayed", "ship", "total [4, 12]"]
    assert sorted(each for each in runs() if each != "scheduled") == expected


@pytest.mark.asyncio
async def test_work_in_old_data_directory_completes_after_upgrade(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    restore(tmp_path / "data")
    await run_to_completion(IDS)
