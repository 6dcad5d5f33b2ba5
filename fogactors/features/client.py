"""The components that features add to every process."""

from typing import Final

from fogactors.features.deadletters.replay import Replays
from fogactors.features.flows.loss import repair_flows
from fogactors.features.flows.tracking import FlowTracking
from fogactors.features.limits import overrides as overrides  # The embedded store must define its scripts.
from fogactors.features.limits.backlogs import WaitingTasks
from fogactors.features.limits.unique import UniqueKeys
from fogactors.features.steps.report import StepReports
from fogactors.tasks.client.hooks import ClientHooks

CLIENT_HOOKS: Final = ClientHooks(
    results=(
        Replays,
        FlowTracking,
        WaitingTasks,
        StepReports,
    ),
    keys=UniqueKeys,
)
REPAIRS: Final = [
    repair_flows,
]
"""The functions that repair the embedded store after its journal has been salvaged."""
