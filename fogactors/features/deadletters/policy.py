"""The policies that replay and purge dead letters automatically."""

from __future__ import annotations

from datetime import datetime, timedelta
from typing import Annotated, Final, get_args

from msgspec import Meta, Struct

from fogactors.features.deadletters.store import DeadLetterEntry
from fogactors.util.ranges import YEAR_S, Delay
from fogactors.wire.messages import DeadLetter, Reason
from fogactors.wire.topology import DLQ_RETENTION_S


class DlqPolicy(Struct, frozen=True, kw_only=True):
    """The automatic replay and purge policy for dead letters with a particular failure reason.

    Attributes:
        replay_after_s: Seconds before a task is replayed, or 0 to disable automatic replays.
        max_replays: The maximum number of times that a task is replayed.
        retention_s: Seconds before a dead letter is purged, or 0 to keep it until it expires from the stream.
    """

    replay_after_s: Delay = 0.0
    max_replays: Annotated[int, Meta(ge=0, le=1000)] = 1
    retention_s: Delay = 0.0

    def replays(self, dead_letter: DeadLetter) -> bool:
        return self.replay_after_s > 0 and dead_letter.generation < self.max_replays

    def purges(self, entry: DeadLetterEntry, now: datetime) -> bool:
        return self.retention_s > 0 and now - entry.last >= timedelta(seconds=self.retention_s)


_KEEP: Final = DlqPolicy()


class DlqConfig(Struct, frozen=True, kw_only=True):
    """The settings in the `[dlq]` section.

    They specify how long dead letters are retained, in whole seconds, and the policy for each failure reason.
    """

    retention_s: Annotated[int, Meta(ge=1, le=int(YEAR_S))] = DLQ_RETENTION_S
    failed: DlqPolicy = _KEEP
    time_limit: DlqPolicy = _KEEP
    memory_limit: DlqPolicy = _KEEP
    expired: DlqPolicy = _KEEP
    worker_lost: DlqPolicy = _KEEP
    unknown_task: DlqPolicy = _KEEP
    bad_arguments: DlqPolicy = _KEEP
    malformed: DlqPolicy = _KEEP
    rejected: DlqPolicy = _KEEP
    unrecorded: DlqPolicy = _KEEP

    @property
    def policies(self) -> dict[Reason, DlqPolicy]:
        return {reason: self.policy(reason) for reason in get_args(Reason)}

    def policy(self, reason: Reason) -> DlqPolicy:
        return getattr(self, reason)
