"""The demo's progress display: one bar per tier on a terminal, and periodic status lines otherwise."""

from __future__ import annotations

from datetime import timedelta
from typing import Final

import anyio
from rich.console import Console
from rich.progress import BarColumn, Progress, TextColumn, TimeRemainingColumn

from fogactors.demo.job import Ledger

REFRESH_S: Final = 0.25
LINE_INTERVAL_S: Final = 5.0


class JobProgress(Progress):
    """Progress bars for a `Ledger`. While the bars are visible, text written to `sys.stderr` appears above them.

    Args:
        ledger: The source of the counts.
        console: The console to write to.
        plain: Whether to print status lines instead of bars, even on a terminal.
    """

    def __init__(self, ledger: Ledger, console: Console, *, plain: bool = False) -> None:
        super().__init__(
            TextColumn("{task.description}", style="bold", markup=False),
            BarColumn(bar_width=20),
            TextColumn("{task.completed:,}/{task.total:,}", justify="right"),
            TextColumn("{task.fields[rate]:,.0f}/s", style="green", justify="right"),
            TextColumn("ETA", style="dim"),
            TimeRemainingColumn(compact=True),
            TextColumn("{task.fields[problems]}", style="yellow"),
            console=console,
            auto_refresh=False,
            transient=True,
            # With FORCE_COLOR, rich considers even a pipe interactive.
            disable=plain or not (console.is_interactive and console.file.isatty()),
        )
        self._ledger = ledger
        for tier, count in ledger.expected_by_tier.items():
            self.add_task(tier, total=count, tiers={tier}, rate=0, problems="")
        self.add_task("total", total=ledger.expected, tiers=set(ledger.expected_by_tier), rate=0, problems="")

    def stop(self) -> None:
        """Remove the bars. Before version 14.3, rich would print an empty line even if they are disabled."""
        if not self.disable:
            super().stop()

    async def follow(self) -> None:
        """Report progress until cancelled."""
        while True:
            for _ in range(round(LINE_INTERVAL_S / REFRESH_S)):
                await anyio.sleep(REFRESH_S)
                self._update_bars()
            if self.disable:
                self.console.print(self._line(), soft_wrap=True)

    def _update_bars(self) -> None:
        for bar in self.tasks:
            groups = [group for (tier, _), group in self._ledger.groups.items() if tier in bar.fields["tiers"]]
            counts = {"failed": sum(each.failed for each in groups), "retried": sum(each.retried for each in groups)}
            problems = ", ".join(f"{count:,} {name}" for name, count in counts.items() if count)
            done = sum(each.count for each in groups)
            # `bar.speed` is updated only when a task finishes, so it can be stale.
            rate = done / (bar.finished_time or bar.elapsed or 1)
            self.update(bar.id, completed=done, rate=rate, problems=problems)
        self.refresh()

    def _line(self) -> str:
        total = self.tasks[-1]
        eta = "unknown" if total.time_remaining is None else timedelta(seconds=total.time_remaining)
        rate, problems = total.fields["rate"], total.fields["problems"] or "0 failed"
        return f"{total.completed:,} of {total.total:,} done, {problems}, {rate:.0f} tasks/s, ETA {eta}"
