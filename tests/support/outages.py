"""The store outages that a recorder has seen."""

from fogactors.store.outage import StoreOutageStarted
from fogactors.testing import EventRecorder


def outages(recorder: EventRecorder, component: str, kind: type = StoreOutageStarted) -> list:
    """Return the events that report the start of a component's outages, or their end if `kind` specifies that."""
    return [each for each in recorder.of(kind) if each.component == component]
