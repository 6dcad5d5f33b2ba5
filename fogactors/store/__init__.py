"""The store: results, idempotency keys, the index of dead letters, notices, leases, groups, heartbeats."""

from fogactors.store.clock import Clock
from fogactors.store.dlq import LetterIndex, ParkedLetter
from fogactors.store.memory import Keyspace, MemoryStore
from fogactors.store.types import (
    CANCEL_KEEP_S,
    CLUSTER_MASTER,
    CLUSTER_MEMBERS,
    CLUSTER_STOPPING,
    RESULT_TTL_S,
    AttemptStart,
    BeatWriter,
    Claim,
    Lease,
    Notices,
    Recorded,
    Store,
    done_channel,
)

__all__ = [
    "AttemptStart",
    "Store",
    "Lease",
    "Claim",
    "Clock",
    "Notices",
    "BeatWriter",
    "Recorded",
    "LetterIndex",
    "ParkedLetter",
    "CANCEL_KEEP_S",
    "CLUSTER_MASTER",
    "CLUSTER_MEMBERS",
    "CLUSTER_STOPPING",
    "RESULT_TTL_S",
    "done_channel",
    "MemoryStore",
    "Keyspace",
]
