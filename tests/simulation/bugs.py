"""Deliberate bugs, which show that the simulation can fail: `make simulate ARGS="--bug NAME --seeds 100"`.

A bug replaces a piece of source code in a temporary copy of the package.
"""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import NamedTuple

import fogactors

ROOT = Path(__file__).parents[2]
PACKAGE = ROOT / "fogactors"


class Bug(NamedTuple):
    """A change to the source code. The `right` text must occur exactly once in the package."""

    right: str
    wrong: str


BUGS = {
    "ignore-waiting-work": Bug(
        '            if occupancy == "waiting":\n                continue\n', '            occupancy = "empty"\n'
    ),
    "ack-before-result": Bug(
        "        unstored = await self._continuity.record(",
        "        for held, _ in batch:\n"
        "            await held.delivery.ack()\n"
        "        unstored = await self._continuity.record(",
    ),
    "ack-before-retry": Bug(
        "                await self._retry_later(held, outcome)\n",
        "                await held.delivery.ack()\n                await self._retry_later(held, outcome)\n",
    ),
    "ack-before-handler": Bug(
        "        interceptor = self._intercept(wire, is_started=True)\n",
        "        interceptor = self._intercept(wire, is_started=True)\n        await self._ack(delivery)\n",
    ),
    "overwrite-result": Bug(
        "if known == body or (old_generation and old_generation >= generation and not is_redirect) then",
        "if known == body then",
    ),
    "delete-shared-payload": Bug("entry.count = math.max(0, entry.count - 1)", "entry.count = 0"),
    "forward-without-confirm": Bug("if errors is None or errors[index]:", "if errors and errors[index]:"),
    "forget-offloaded-task": Bug("        self._restore()\n", ""),
    "reclaim-any-task": Bug("= REPEATABLE if self._is_repeatable else EXCLUSIVE", "= REPEATABLE"),
    "never-reclaim": Bug("= REPEATABLE if self._is_repeatable else EXCLUSIVE", "= EXCLUSIVE"),
    "start-twice": Bug('if state == "claimed" or not is_once:', "if True:"),
    "timer-behind-messages": Bug("self._yield_to_timer(message.sent_ms, index)", "pass"),
    "timer-before-backlog": Bug("if outage.is_active or was_stalled or", "if"),
    "no-fencing": Bug("if fence ~= token and fence ~= number then return false end", ""),
    "repeat-batch": Bug("elseif not take_skipped(key, number) then", "elseif false then"),
    "release-permit-twice": Bug("math.max(0, (usage.running or 0) - 1)", "math.max(0, (usage.running or 0) - 2)"),
    "newest-first": Bug("or next_position(state, task)", "or math.floor((4e9 - now) * 1e6)"),
    "no-turns": Bug("      scores[member] = back\n", "      scores[member] = 0\n"),
    "no-backup": Bug("            await self._backups.publish(reply.backup_id, tasks)\n", ""),
    "overwrite-step": Bug("return stored or value\n", "return value\n"),
    "new-id-for-claimed-key": Bug("            task.id = claim.task_id\n", ""),
    "idle-after-slowdown": Bug(
        "        acknowledged: set[HeldTask] = set()\n",
        "        acknowledged: set[HeldTask] = set()\n"
        "        self.delay_s = max(getattr(self, 'delay_s', 0), 20 * self._settler._store._store.round_trip.seconds)\n"
        "        await asyncio.sleep(self.delay_s)\n",
    ),
    "no-flow-repair": Bug("group.start_soon(self._advancer.advance, flow_id)", "pass"),
}


def files_with(text: str) -> list[Path]:
    """Return the package's source files that contain `text`, once for each occurrence."""
    sources = [path for pattern in ("*.py", "*.lua") for path in PACKAGE.rglob(pattern)]
    return [path for path in sources for _ in range(path.read_text().count(text))]


def is_planted() -> bool:
    """Return whether this process has imported a copy of the package."""
    return not PACKAGE.samefile(fogactors.__path__[0])


def run_with(name: str, arguments: list[str]) -> int:
    """Run the simulation on a copy of the package that has a bug, and return the exit code."""
    bug = BUGS[name]
    [path] = files_with(bug.right)
    with tempfile.TemporaryDirectory() as folder:
        copy = shutil.copytree(PACKAGE, Path(folder, PACKAGE.name))
        (copy / path.relative_to(PACKAGE)).write_text(path.read_text().replace(bug.right, bug.wrong))
        command = [sys.executable, "-m", "tests.simulation", *arguments]
        return subprocess.call(command, cwd=folder, env=os.environ | {"PYTHONPATH": str(ROOT)})
