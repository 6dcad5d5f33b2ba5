"""The protocol of the flows in the store. `memory_flows.py` and `redis_flows.py` implement it.

A flow is stored as numbered nodes: its steps count up from 1, its gathers down from -1. A node may fill a *slot*, which
is the place of one member in the results of a gather. The flow's own end is the slot `END`. A slot is filled only once.

    chain(a, gather([b, c], into=d))      node    1: a   2: b   3: c   -1: gather   4: d
                                          after   START  1      1                   -1
                                          slot           -1:0   -1:1                END

There is no method to end a step. `Store.record`, `record_new` and `cancel` recognize a step by its id, and do this in
the same atomic operation that stores its result, so it does not matter who records it:

- A step that succeeded fills its slot, and the steps after it become ready. Any other fills its `error_slot`.
- A gather succeeds when the set of its open slots is empty. A counter would count a redelivered step twice.
- A result under the flow's own id, such as a cancellation, fills `END`.

Ready steps are a transactional outbox: `take`, publish, `confirm`. The flow keeps its own copy of each result, and
nothing of it expires before `close`, so it may last longer than results are kept.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Final, Literal, Protocol

from msgspec import Raw, Struct

from fogactors.messages import UTC, TaskResult, TaskState

FLOW: Final = ".flow"
"""The end of a flow's id. The id of a step is `<flow id>.<number>`."""
START: Final = 0
"""The node of the flow itself. The steps after it are ready at once."""
END: Final = "0:0"

PAGE: Final = 500
PAGE_BYTES: Final = 256 * 1024
"""A request or an answer ends after `PAGE` entries, or with the entry that reaches this size."""

StepState = TaskState | Literal["pending", "submitted"]

_ID: Final = re.compile(r"(.+\.flow)(?:\.([1-9][0-9]{0,8}))?")


def node_of(task_id: str) -> tuple[str, int] | None:
    """Return the flow and the node that an id names; `None` for the id of a plain task."""
    found = _ID.fullmatch(task_id) if FLOW in task_id else None
    return None if found is None else (found[1], int(found[2] or START))


class FlowHead(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The data of a flow for its result and for the history, with the meanings that they have in a `Task`."""

    id: str
    name: str
    created: UTC
    correlation_id: str
    causation_id: str | None = None
    traceparent: str | None = None


class Node(Struct, frozen=True, kw_only=True, omit_defaults=True, gc=False):
    """A step or a gather.

    Attributes:
        slot: the slot that it fills when it succeeds, as `<gather>:<position>`; empty for none.
        error_slot: the slot that a step fills when it does not succeed.
        after: the node that must succeed before a step is ready.
        name: the name of a step's task.
        task: the JSON of a step's `Task`.
        members: the number of a gather's slots.
        returns_errors: whether a gather hands the failures of its members on.
    """

    number: int
    slot: str = ""
    error_slot: str = END
    after: int = START
    name: str = ""
    task: Raw = Raw(b"null")
    members: int = 0
    returns_errors: bool = False


class ReadyStep(Struct, frozen=True):
    """A step to publish. `is_repeat`: it was taken before, so the broker may have it already."""

    number: int
    task: Raw
    is_repeat: bool


class Taken(Struct, frozen=True):
    """The work that is due in a flow.

    Attributes:
        steps: to publish and `confirm`.
        has_more: whether another call would return more steps.
        has_ended: whether the flow has ended, and is not closed yet.
        in_flight: how many steps of a running flow are taken and have not ended.
    """

    steps: tuple[ReadyStep, ...] = ()
    has_more: bool = False
    has_ended: bool = False
    in_flight: int = 0


class FlowState(Struct, frozen=True):
    """The progress of a flow.

    Attributes:
        steps: how many were added.
        ended: how many of them have a result.
        end: the node that ended the flow; `None` while it runs.
    """

    head: FlowHead
    steps: int
    ended: int
    end: int | None


class ResultPage(Struct, frozen=True):
    """Some of a node's `total` results. A number among the `items` stands for the results of that nested gather."""

    items: list[TaskResult | int]
    total: int = 1
    returns_errors: bool = False


class StepStatus(Struct, frozen=True):
    """The state of one step of a flow.

    Attributes:
        task_id: its id, for `Service.handle`.
        name: the name of its task.
        state: `pending` before its turn, `submitted` while it is queued, running or delayed, and then how it ended.
    """

    task_id: str
    name: str
    state: StepState


class FlowStore(Protocol):
    """The flows in the store. Every method is safe to repeat, and raises `StoreUnavailable`."""

    async def add(self, head: FlowHead, nodes: Sequence[Node], lease_s: float) -> bool:
        """Add the next nodes to a flow. Return false, and add nothing, if the flow has ended.

        Step 1 creates the flow, a gather follows its members, and the node with the slot `END` is the last. Until then,
        the next call must come within `lease_s` seconds. Otherwise the node `START` ends the flow, without a result.
        """
        ...

    async def take(self, flow_id: str, window: int, lease_s: float) -> Taken:
        """Take a page of the ready steps, lowest number first.

        Args:
            flow_id: the flow.
            window: how many steps may be taken and not have ended.
            lease_s: seconds after which they can be taken again, unless they are confirmed or have ended.
        """
        ...

    async def confirm(self, flow_id: str, numbers: Sequence[int]) -> None:
        """Mark taken steps as published."""
        ...

    async def close(self, flow_id: str, ttl_s: float) -> None:
        """Let a flow that has ended expire in `ttl_s` seconds. Call it when the flow's result is recorded."""
        ...

    async def due(self, limit: int) -> list[str]:
        """Return the ids of at most `limit` flows for which `take` may have work, the longest due first."""
        ...

    async def state(self, flow_id: str) -> FlowState | None:
        """Return the progress of a flow; `None` if there is no such flow."""
        ...

    async def results(self, flow_id: str, node: int, start: int) -> ResultPage | None:
        """Return the result of a step, or a page of a gather's from position `start`; `None` if it has not ended."""
        ...

    async def steps(self, flow_id: str, start: int) -> list[StepStatus]:
        """Return the states of a page of steps, from the number `start`."""
        ...
