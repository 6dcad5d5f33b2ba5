"""Previews of actions, and the jobs that carry them out.

The IDs are fixed when the preview is created, so a job never affects items that appear later. The job runs in the
background, even if its page is closed.
"""

import secrets
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, field
from typing import Any, Final, Literal

import msgspec

from fogactors.console.monitor import Monitor
from fogactors.console.obstacles import Obstacles
from fogactors.console.pages import Query, parsed
from fogactors.errors import FogError, leaves
from fogactors.features.history.index import Paged
from fogactors.util.text import listed

SHOWN: Final = 20
"""The maximum number of IDs shown in a preview, and the maximum number of notes shown in a report."""
BATCH: Final = 100
MAX_JOBS: Final = 100
MAX_IDS: Final = 500_000
"""The total number of IDs above which the oldest previews expire. One preview may hold 200,000."""


@dataclass(frozen=True, slots=True)
class Subject:
    """A type of item on which an operator can perform console actions.

    Attributes:
        noun: The word used for an item in the preview.
        page: The path of the page that lists the items.
        matching: A function that returns the IDs of all items that match the page's filter.
        filter_type: The class of that filter.
    """

    noun: str
    page: str
    matching: Callable[[Monitor, Query], Awaitable[list[str]]]
    filter_type: type[Paged] = Paged


@dataclass(frozen=True, slots=True)
class Action:
    """An operation on many items.

    Attributes:
        verb: The action's name in the preview.
        subject: The kind of item that the action applies to.
        effect: The action's description in the preview.
        obstacles: A function that finds the items that the action cannot change.
        run: A function that applies the action to a batch of IDs and updates the job's counts.
    """

    verb: str
    subject: Subject
    effect: str
    obstacles: Callable[[Monitor, Sequence[str]], Awaitable[Obstacles]]
    run: Callable[[Monitor, BulkJob, Sequence[str]], Awaitable[None]]


@dataclass(slots=True, kw_only=True)
class BulkJob:
    """An action in progress.

    Attributes:
        ids: The remaining items.
        query: The URL query of the list in which the items were chosen.
        criteria: The filter that selected the items, or `None` if the operator selected them.
        left_out: The items that the action cannot change, by reason.
        summary: A sentence about the effect of the action, in addition to the number of items.
        notes: Explanations of why items were skipped or failed.
    """

    action: Action
    user: str = ""
    ids: list[str]
    total: int
    sample: dict[str, Any]
    query: Query
    criteria: dict[str, str] | None
    left_out: dict[str, str]
    state: Literal["preview", "running", "stopped", "done"] = "preview"
    done: int = 0
    summary: str = ""
    notes: list[str] = field(default_factory=list[str])

    def note(self, text: str) -> None:
        """Add a note, unless the job already has `SHOWN` notes."""
        if len(self.notes) < SHOWN:
            self.notes.append(text)

    async def run(self, monitor: Monitor) -> None:
        """Apply the action to each item until no items remain, the job is stopped, or a server fails."""
        try:
            while self.ids and self.state == "running":
                await self.action.run(monitor, self, self.ids[:BATCH])
                del self.ids[:BATCH]
        except* FogError as errors:
            self.notes.insert(0, monitor.explain(leaves(errors)[0]))
        self.state = "stopped" if self.ids else "done"
        self.ids = []


async def preview(monitor: Monitor, action: Action, query: Query, selected: list[str] | None) -> BulkJob:
    """Return a job that is waiting for confirmation. If `selected` is `None`, it has all items that match `query`."""
    criteria = None
    if selected is None:
        selected = await action.subject.matching(monitor, query)
        fields = msgspec.to_builtins(parsed(query, action.subject.filter_type))
        criteria = {key: value for key, value in fields.items() if key not in ("page", "sort")}

    obstacles = await action.obstacles(monitor, selected) if selected else {}
    by_reason: dict[str, list[str]] = {}
    for id_, reason in obstacles.items():
        by_reason.setdefault(reason, []).append(id_)
    ids = [id_ for id_ in selected if id_ not in obstacles]
    return BulkJob(
        action=action,
        ids=ids,
        total=len(ids),
        sample={id_: await monitor.index.task(id_) for id_ in ids[:SHOWN]},
        query=query,
        criteria=criteria,
        left_out={reason: listed(items) for reason, items in by_reason.items()},
    )


class Jobs:
    """The most recent previews and jobs."""

    def __init__(self) -> None:
        self._jobs: dict[str, BulkJob] = {}

    def get(self, id_: str) -> BulkJob | None:
        return self._jobs.get(id_)

    def add(self, job: BulkJob) -> str:
        """Add a job and return its ID. If there are too many, forget the oldest ones that are not running."""
        for key in [key for key, older in self._jobs.items() if older.state != "running"]:
            if len(self._jobs) < MAX_JOBS and sum(len(older.ids) for older in self._jobs.values()) <= MAX_IDS:
                break
            del self._jobs[key]
        id_ = secrets.token_urlsafe(16)
        self._jobs[id_] = job
        return id_
