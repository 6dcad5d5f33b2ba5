"""The store client, for the state that processes share in Redis or in the embedded store.

Start reading at `client`, then `results`.

Each kind of data has one module that contains its keys, types and methods, and a directory under `lua` for its scripts.
To add an operation, add a script (see `scripts`) and a method that runs it. The operation then works on every
`Transport`. The feature packages define their operations in the same way, as subclasses of `FeatureStore`.
"""

from fogactors.store.attempts import UNCOUNTED, AttemptStart
from fogactors.store.client import Store
from fogactors.store.clock import Clock
from fogactors.store.groups import (
    CLUSTER_MASTER,
    CLUSTER_MEMBERS,
    CLUSTER_RECOVERING,
    CLUSTER_STOPPING,
    PAUSED_QUEUES,
    placements_key,
)
from fogactors.store.idempotency import Claim
from fogactors.store.leases import Lease
from fogactors.store.results import RESULT_TTL_S, Recorded, done_channel

__all__ = [
    "AttemptStart",
    "CLUSTER_MASTER",
    "CLUSTER_MEMBERS",
    "CLUSTER_RECOVERING",
    "CLUSTER_STOPPING",
    "Claim",
    "Clock",
    "Lease",
    "PAUSED_QUEUES",
    "RESULT_TTL_S",
    "Recorded",
    "Store",
    "UNCOUNTED",
    "done_channel",
    "placements_key",
]
