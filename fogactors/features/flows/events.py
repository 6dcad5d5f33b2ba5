"""Log events emitted for flows."""

from fogactors.tasks.events import WorkerEvent


class FlowDelayed(WorkerEvent, frozen=True, kw_only=True):
    """A broker or store error prevented a flow from advancing. The reaper will retry."""

    flow_id: str
    error: str

    level = "warning"
    component = "flows"


class FlowLost(WorkerEvent, frozen=True, kw_only=True):
    """A flow has failed because the store lost its data, or because that data is corrupt."""

    flow_id: str
    error: str

    level = "warning"
