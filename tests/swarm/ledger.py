"""A ledger of the tasks that the broker confirmed during a load test, and their outcomes.

An entry counts only after its task is confirmed and the line is synced to disk, so the ledger stays accurate even if
the publisher dies. A task in the ledger is lost if it has neither a result nor a dead letter.

This module uses only the standard library, because it is copied unchanged into the load generator's image.
"""

from __future__ import annotations

import os
import queue
import threading
from collections import Counter
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from pathlib import Path


@dataclass(frozen=True, slots=True)
class Entry:
    """A confirmed task.

    `number` identifies it in traces, and `lane` is its task queue. `sent` and `confirmed` are Unix timestamps.
    """

    id: str
    number: int
    lane: str
    sent: float
    confirmed: float


class Ledger:
    """A file writer with a dedicated thread. Entries that arrive during one fsync are batched into the next."""

    def __init__(self, path: Path) -> None:
        self._file = path.open("ab", buffering=0)
        self._waiting: queue.SimpleQueue[Entry | None] = queue.SimpleQueue()
        self._thread = threading.Thread(target=self._write, name="ledger", daemon=True)
        self._thread.start()
        self.durable = 0
        """The number of entries that have been synced to disk."""

    def add(self, entry: Entry) -> None:
        self._waiting.put(entry)

    def close(self) -> None:
        """Sync all added entries to disk and close the file. Safe to call twice."""
        self._waiting.put(None)
        self._thread.join()
        self._file.close()

    def _write(self) -> None:
        last = False
        while not last:
            entries = [self._waiting.get()]
            while not self._waiting.empty():
                entries.append(self._waiting.get())
            last = None in entries
            lines = [f"{e.id} {e.number} {e.lane} {e.sent:.6f} {e.confirmed:.6f}\n" for e in entries if e is not None]
            if lines:
                self._file.write("".join(lines).encode("ascii"))
                os.fsync(self._file.fileno())
                self.durable += len(lines)


def read(path: Path) -> list[Entry]:
    """Return a ledger's entries. An unterminated last line was truncated by a crash, so it is ignored."""
    entries: list[Entry] = []
    for line in path.read_text(encoding="ascii").splitlines(keepends=True):
        if line.endswith("\n"):
            name, number, lane, sent, confirmed = line.split()
            entries.append(Entry(name, int(number), lane, float(sent), float(confirmed)))
    return entries


@dataclass(frozen=True, slots=True)
class Account:
    """The outcomes of the confirmed tasks.

    `states` counts results by state, `dead` counts tasks with only a dead letter, and `lost` lists tasks with neither.
    """

    confirmed: int
    states: Mapping[str, int]
    dead: int
    lost: tuple[str, ...]


def balance(entries: Iterable[Entry], ends: Mapping[str, str], dead: Iterable[str]) -> Account:
    """Reconcile the entries with `ends` (the final state by task ID) and `dead` (the IDs of dead-lettered tasks)."""
    ids = {entry.id for entry in entries}
    letters = frozenset(dead)
    return Account(
        confirmed=len(ids),
        states=dict(Counter(ends[each] for each in ids if each in ends)),
        dead=sum(1 for each in ids if each in letters and each not in ends),
        lost=tuple(sorted(each for each in ids if each not in ends and each not in letters)),
    )


@dataclass(frozen=True, slots=True)
class Runs:
    """Execution statistics for the confirmed tasks.

    Attributes:
        runs: The total number of runs.
        duplicates: The number of tasks that ran more than once.
        unseen: The number of tasks that left no trace.
        pause_s: The longest period in which no task ran.
    """

    runs: int
    duplicates: int
    unseen: int
    pause_s: float


def runs_of(entries: Iterable[Entry], traces: Iterable[tuple[int, float]], since: float, until: float) -> Runs:
    """Summarize `traces`, the task number and time of each run. The pause is measured from `since` to `until`."""
    counts = dict.fromkeys((entry.number for entry in entries), 0)
    times = [since]
    for number, at in sorted(traces, key=lambda trace: trace[1]):
        if number in counts:
            counts[number] += 1
        if since <= at <= until:
            times.append(at)
    return Runs(
        runs=sum(counts.values()),
        duplicates=sum(1 for count in counts.values() if count > 1),
        unseen=sum(1 for count in counts.values() if count == 0),
        pause_s=max(later - earlier for earlier, later in zip(times, [*times[1:], until], strict=True)),
    )


def silences(entries: Iterable[Entry], queues: Iterable[str], since: float, until: float) -> dict[str, float]:
    """Return each queue's longest period without a confirm between `since` and `until`, in seconds.

    For a queue with no confirms, this is the entire interval.
    """
    times: dict[str, list[float]] = {lane: [since] for lane in queues}
    for entry in sorted(entries, key=lambda entry: entry.confirmed):
        if since <= entry.confirmed <= until and entry.lane in times:
            times[entry.lane].append(entry.confirmed)
    return {
        lane: max(later - earlier for earlier, later in zip(at, [*at[1:], until], strict=True))
        for lane, at in times.items()
    }


@dataclass(slots=True)
class Refusals:
    """Counts of failed publishes by queue and error type. These tasks must not appear in the ledger."""

    counts: Counter[tuple[str, str]] = field(default_factory=Counter[tuple[str, str]])

    def add(self, lane: str, error: Exception) -> None:
        self.counts[lane, type(error).__name__] += 1

    def by_error(self) -> dict[str, int]:
        found: Counter[str] = Counter()
        for (_, error), count in self.counts.items():
            found[error] += count
        return dict(found)


def quantile(values: Iterable[float], share: float) -> float:
    """Return the observed value at quantile `share`, or 0.0 if there are no values."""
    ordered = sorted(values)
    return ordered[min(len(ordered) - 1, int(share * len(ordered)))] if ordered else 0.0
