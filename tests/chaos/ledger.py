"""A file in which every process of a chaos test records its actions and observations. Times are Unix timestamps."""

from __future__ import annotations

import os
import time
from collections import defaultdict
from collections.abc import Iterable
from functools import cached_property
from pathlib import Path
from typing import Literal

import msgspec
from msgspec import Struct, field

VARIABLE = "CHAOS_LEDGER"
"""The environment variable that contains the path of the ledger."""

FaultKind = Literal["kill", "term", "freeze", "cut", "stall", "down", "deaf"]
Target = Literal["process", "broker", "store"]
Timeout = Literal["start", "stop"]


class Entry(Struct, tag=True, kw_only=True):
    at: float = field(default_factory=time.time)


class Submitted(Entry):
    """A task or flow was confirmed. It must finish in one of `states`, and return `value` if it succeeds."""

    id: str
    states: list[str]
    value: int | None = None
    not_before: float = 0.0


class Cancelled(Entry):
    """A call to `cancel`, which started at `since`, reported that the task or flow was cancelled."""

    id: str
    since: float


class Finished(Entry):
    """The client read a result. `recorded` is the finish time in that result."""

    id: str
    state: str
    value: int | None = None
    recorded: float = 0.0
    error: str = ""


class Started(Entry):
    """A task's function was called. `run` identifies the call, and `key` is a limit's key, an argument or a time."""

    run: str
    task: str
    id: str
    node: str
    attempt: int = 1
    key: int = 0


class Alive(Entry):
    """A task's function was still running. This is recorded periodically, because a killed task cannot log its exit."""

    run: str


class StepReturned(Entry):
    id: str
    value: str


class FlowReturned(Entry):
    """A step was called that belongs to the flow that the step `id` returned in `run`."""

    id: str
    run: str


class ResultSeen(Entry):
    """The client or a later step found that the result of the flow step `id` comes from `run`."""

    id: str
    run: str


class Resumed(Entry):
    """A completed or failed request to resume a flow. `since` is the time at which the request started."""

    flow_id: str
    since: float


class HandlersDue(Entry):
    """A flow has its final outcome. `failures` maps each of its parts to the number of times that the part failed."""

    flow_id: str
    failures: dict[str, int]


class HandlerRan(Entry):
    """The error handler of a part of a flow was called, as the task `id`."""

    flow_id: str
    part: str
    id: str


class Deduplicated(Entry):
    """A submission of a unique task, which started at `since`, returned the task `id`."""

    key: int
    id: str
    since: float


class Published(Entry):
    number: int


class Handled(Entry):
    number: int


class Fault(Entry):
    """A fault lasted from `since` until `at`. After `kill` and `term`, it lasts until the new process is ready."""

    kind: FaultKind
    node: str
    target: Target
    since: float


class Healed(Entry):
    """The last fault is over."""


class Exited(Entry):
    """A process exited. `cause` is the fault that stopped it, or `None` if it exited on its own."""

    node: str
    cause: FaultKind | None
    code: int


class Unexpected(Entry):
    """A client call raised an undocumented exception, or a process logged an internal error.

    If a supervisor timed out while waiting for an actor, `timeout` is the operation that took too long.
    """

    node: str
    error: str
    timeout: Timeout | None = None


class Snapshot(Entry):
    """The servers' contents: the IDs of dead-lettered tasks, the queue depths, and the keys that never expire."""

    dead_letters: list[str] = []
    queues: dict[str, int] = {}
    permanent_keys: list[str] = []


_DECODER = msgspec.json.Decoder(
    Submitted
    | Cancelled
    | Finished
    | Started
    | Alive
    | StepReturned
    | FlowReturned
    | ResultSeen
    | Resumed
    | HandlersDue
    | HandlerRan
    | Deduplicated
    | Published
    | Handled
    | Fault
    | Healed
    | Exited
    | Unexpected
    | Snapshot
)


def record(entry: Entry) -> None:
    """Append an entry with a single write, so that entries from different processes do not interleave."""
    with Path(os.environ[VARIABLE]).open("ab", buffering=0) as file:
        file.write(msgspec.json.encode(entry) + b"\n")


def repair_marker(flow_id: str) -> Path:
    """Return the file that the client creates to remove the cause of a flow's failures."""
    return Path(os.environ[VARIABLE]).with_name(f"{flow_id}.repaired")


class Ledger:
    """The entries of one test. `ledger[Started]` returns those of one type, in chronological order."""

    def __init__(self, entries: Iterable[Entry]) -> None:
        self._entries: dict[type, list] = defaultdict(list)
        for entry in sorted(entries, key=lambda entry: entry.at):
            self._entries[type(entry)].append(entry)
        self._origin = min((entries[0].at for entries in self._entries.values()), default=0.0)

    @classmethod
    def read(cls, path: Path) -> Ledger:
        complete_lines = path.read_bytes().rpartition(b"\n")[0]
        return cls(_DECODER.decode_lines(complete_lines))

    def __getitem__[E: Entry](self, kind: type[E]) -> list[E]:
        return self._entries[kind]

    @cached_property
    def last_alive(self) -> dict[str, float]:
        """The last time at which each run is known to have been in progress."""
        return {entry.run: entry.at for entry in (*self[Started], *self[Alive])}

    def runs_of(self, task: str) -> list[Started]:
        return [run for run in self[Started] if run.task == task]

    def faults_of(self, node: str) -> list[Fault]:
        return sorted((fault for fault in self[Fault] if fault.node == node), key=lambda fault: fault.since)

    def time(self, at: float) -> str:
        """Format a time relative to the first entry."""
        return f"{at - self._origin:.1f} s"
