"""The components that features add to workers and reapers."""

from typing import Final

from fogactors.features.deadletters.indexer import DLQIndexer
from fogactors.features.flows.hooks import FlowHooks
from fogactors.features.flows.repairer import FlowRepairer
from fogactors.features.limits.hooks import LimitHooks
from fogactors.features.limits.unique import UniqueHooks
from fogactors.features.schedules.hooks import StuckRuns
from fogactors.features.steps.hooks import StepHooks
from fogactors.features.streams.hooks import StreamHooks
from fogactors.tasks.executor.submissions import Submissions
from fogactors.tasks.executor.transfers import Downloads

EXECUTOR_HOOKS: Final = (
    FlowHooks,
    Downloads,
    LimitHooks,
    UniqueHooks,
    StepHooks,
    StreamHooks,
    StuckRuns,
    Submissions,
)
"""The hooks of every executor, in the order in which they are called."""
UPKEEP: Final = {
    "indexer": DLQIndexer,
    "flows": FlowRepairer,
}
"""The actors that `dlq-reaper` supervises, by child ID."""
