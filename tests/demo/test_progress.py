"""Tests of the demo's progress output."""

import io
from pathlib import Path

import anyio
import pytest
from rich.console import Console
from rich.text import Text

from fogactors.core.scopes import background
from fogactors.demo.job import File, Found, Ledger, Row
from fogactors.demo.progress import JobProgress
from fogactors.testing import run_virtual
from tests.support.errors import Mentions


class Terminal(io.StringIO):
    def isatty(self) -> bool:
        return True


async def output(file: io.StringIO, plain: bool) -> str:
    """Finish five light tasks, one per second. One fails, and two need a retry."""
    ledger = Ledger(Found(Path("/r"), (File("/r/a", 1),) * 10, 0, ()), ("light", "medium", "heavy"))
    console = Console(file=file, force_terminal=True, width=80, get_time=anyio.current_time, highlight=False)
    with JobProgress(ledger, console, plain=plain) as progress:
        async with background(progress.follow):
            await anyio.sleep(0.1)
            for state, attempts in [("failed", 3), ("succeeded", 2), *[("succeeded", 1)] * 3]:
                row = Row(path="a", kind="digest", tier="light", priority="high", state=state, attempts=attempts)
                ledger.record(row, None)
                await anyio.sleep(1)
    return file.getvalue()


@pytest.fixture(autouse=True)
def xterm(monkeypatch):
    monkeypatch.setenv("TERM", "xterm")


def test_terminal_shows_a_bar_for_each_used_tier():
    lines = [Text.from_ansi(line).plain for line in run_virtual(output, Terminal(), False).splitlines()]
    bars = {line.split()[0]: line for line in lines if "ETA" in line}
    assert list(bars) == ["light", "medium", "total"]
    assert bars["light"] == Mentions("5/10", "1/s", "00:05", "1 failed", "2 retried")
    assert "failed" not in bars["medium"]


@pytest.mark.parametrize(("file", "plain"), [(io.StringIO, False), (Terminal, True)])
def test_progress_uses_plain_lines_when_piped_or_live_display_is_disabled(file, plain):
    assert run_virtual(output, file(), plain) == "5 of 20 done, 1 failed, 2 retried, 1 tasks/s, ETA 0:00:15\n"
