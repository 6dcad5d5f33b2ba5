"""The state of a running program at one moment, as data."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Final, Protocol

import anyio

from fogactors.bus.embedded.queue import QueueDepth
from fogactors.core import ActorNode, ActorSystem
from fogactors.errors import FogError
from fogactors.tasks.executor.run_queue import Load
from fogactors.tasks.requests import GetLoad

LOAD_TIMEOUT_S: Final = 0.5
"""Seconds that a display waits for an executor; one that is slower is busy, or hangs."""

EXECUTOR: Final = "tier-executor-"


class ProgramLike(Protocol):
    """The part of `fogactors.runtime.program.Program` that a display needs."""

    @property
    def system(self) -> ActorSystem: ...
    @property
    def links(self) -> Mapping[str, str]: ...
    async def depths(self) -> Mapping[str, QueueDepth]: ...


@dataclass(frozen=True, slots=True)
class TierRow:
    """The executor of a tier. Without a `load` it is down or slow, and `error` gives the reason."""

    tier: str
    load: Load | None
    error: str = ""


@dataclass(frozen=True, slots=True)
class Snapshot:
    """A running program at one moment."""

    at: datetime
    tiers: tuple[TierRow, ...]
    depths: Mapping[str, QueueDepth]
    nodes: tuple[ActorNode, ...]


@dataclass(frozen=True, slots=True)
class Progress:
    """The progress of a job that has an end."""

    done: int
    total: int
    failed: int


async def take_snapshot(program: ProgramLike) -> Snapshot:
    """Return the state of a program, after at most `LOAD_TIMEOUT_S` whatever its executors do."""
    nodes = program.system.tree()
    executors = list(_executors(nodes))
    rows = [TierRow(tier, None) for tier, _ in executors]

    async def ask(at: int, tier: str, path: str) -> None:
        try:
            rows[at] = TierRow(tier, await program.system.ref(path).ask(GetLoad(), timeout=LOAD_TIMEOUT_S))
        except FogError as error:
            rows[at] = TierRow(tier, None, str(error))

    async with anyio.create_task_group() as asking:
        for at, (tier, path) in enumerate(executors):
            asking.start_soon(ask, at, tier, path)
    return Snapshot(datetime.now(UTC), tuple(rows), await program.depths(), nodes)


def _executors(nodes: tuple[ActorNode, ...]) -> Iterator[tuple[str, str]]:
    """Yield tier and path of each executor in the tree; a process need not serve every tier."""
    for node in nodes:
        if node.kind == "supervisor" and node.id.startswith(EXECUTOR):
            yield node.id.removeprefix(EXECUTOR), f"{node.path}/executor"
        yield from _executors(node.children)
