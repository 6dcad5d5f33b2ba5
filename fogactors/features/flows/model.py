"""The data types for flows in the store. See `fogactors.features.flows.store` for how they fit together."""

from typing import Final, Literal

from msgspec import Raw, Struct

from fogactors.wire.ids import FLOW_END
from fogactors.wire.messages import UTC, TaskResult, TaskState

START: Final = 0
"""The number of the node that represents the start of a flow. Steps that depend on this node are ready immediately."""
END: Final = FLOW_END

PAGE: Final = 500
PAGE_BYTES: Final = 256 * 1024
"""The maximum page size in bytes. A page is full when it reaches this size or contains `PAGE` entries."""

STEP_BYTES: Final = 300
"""The approximate memory that Redis needs for a step, in addition to the step's JSON."""
FIRST_RESULT_SHARE: Final = 0.7
"""The share of the flow memory above which a flow's first result must wait.

New flows are rejected at a lower share.
"""
LATER_RESULT_SHARE: Final = 23 / 30
"""The share of the flow memory above which a flow's later results must wait.

It exceeds `FIRST_RESULT_SHARE`, so that flows that already have results take precedence.
"""

UNFINISHED_WINDOWS: Final = 3
"""The maximum number of a flow's taken but unfinished steps, as a multiple of the window size for each of its queues.

This limits the steps that accumulate in workers while they wait for other tasks. The first window of each
task's steps is exempt, so that a branch with many waiting steps does not block the others. So are the steps that wait
in fair queues.
"""


StepState = TaskState | Literal["pending", "submitted", "replaced"]

Replacement = Literal["staged", "replaced", "obsolete", "wait"]
"""The state of a request to replace a step with the flow that it returned.

- `staged`: The request was accepted, and more nodes must follow.
- `replaced`: The step has been replaced, by this run or by another.
- `obsolete`: The flow no longer needs this run of the step.
- `wait`: The flow is still being submitted, the store is low on memory, or another run has taken over. Retry later.
"""

Resumption = Literal["resumed", "unchanged", "not needed", "incomplete", "gone"]
"""The outcome of a request to resume a flow.

- `resumed`: The flow is running again.
- `unchanged`: The flow has not failed yet, or has already restarted the replayed step.
- `not needed`: The flow has succeeded or was cancelled, or it has continued without the replayed step.
- `incomplete`: The flow has failed, but the store does not have everything that it needs to continue.
- `gone`: The flow does not exist.
"""


class FlowHead(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """Flow metadata, used to build the flow's result and history entry. The fields match those of `TaskMessage`."""

    id: str
    name: str
    created: UTC
    correlation_id: str
    causation_id: str | None = None
    traceparent: str | None = None
    headers: dict[str, str] | None = None
    result_ttl: float | None = None


class FlowNode(Struct, frozen=True, kw_only=True, omit_defaults=True, gc=False):
    """A node in a flow: a step (one task), a gather (a group of results to collect) or a handler.

    Attributes:
        slot: The slot that the node fills when it succeeds, as `<gather>:<position>`. Empty if it fills no slot.
        error_slot: The slot that a step fills if it does not succeed.
        skip_slot: The slot that a step fills if it raises `Skip`. Empty if that is `slot`.
        after: The node that must succeed before a step or an empty gather is ready.
        handler: The first handler to run if a step fails, or the next one to run after a handler. 0 if there is none.
        parent: The step that returned this node, or 0 if the node was submitted.
        name: The name of the task of a step or a handler.
        queue: The name of a step's queue.
        task: The JSON of the `TaskMessage` of a step or a handler.
        members: The number of slots in a gather.
        returns_errors: Whether a gather returns the failures of its members as values.
        handles: Whether a handler covers the errors of a part of the flow or of the whole flow. Empty for other nodes.
        is_finish: Whether the node is a finish handler. It counts as that of a part, but no step refers to it.
    """

    number: int
    slot: str = ""
    error_slot: str = END
    skip_slot: str = ""
    after: int = START
    handler: int = 0
    parent: int = 0
    name: str = ""
    queue: str = ""
    task: Raw = Raw(b"null")
    members: int = 0
    returns_errors: bool = False
    handles: Literal["", "part", "flow"] = ""
    is_finish: bool = False


class ReadyStep(Struct, frozen=True):
    """A step that is ready to be published.

    `is_repeat` is true if `take` has returned the step before. In that case, the broker may already have the step.
    `sequence` is the step's sequence number in the window of its queue, or 0 if its queue is unknown. `generation`
    increases each time that resuming the flow restarts the step.
    """

    number: int
    task: Raw
    is_repeat: bool
    sequence: int = 0
    generation: int = 0


class WindowTurn(Struct, frozen=True):
    """The permission for a waiting flow to publish up to `steps` steps to a queue."""

    flow_id: str
    queue: str
    steps: int


class HandlerRun(Struct, frozen=True):
    """A run of a handler that is ready to be published.

    Attributes:
        name: A name that is unique within the flow.
        task: The JSON of the handler's `TaskMessage`.
        failure: The JSON of the failed `TaskResult`. It is empty if the flow's submitter has stopped.
        is_repeat: Whether `take` has returned the run before.
        is_finish: Whether this is a finish handler. Its `failure` is the flow's result, without the value.
    """

    name: str
    task: Raw
    failure: bytes
    is_repeat: bool
    is_finish: bool = False


class Reservation(Struct, frozen=True):
    """The node numbers that are reserved for the flow that a step has returned.

    Attributes:
        step: The node of the step that returned the flow.
        steps: The offset to add to the positive node numbers of the returned flow.
        gate: The number that the first nodes of the returned flow wait for. It is also the offset to add to the
            negative node numbers.
    """

    step: FlowNode
    steps: int
    gate: int


class ResumedStep(Struct, frozen=True):
    """A step that failed in `generation`, and was restarted `age_s` seconds ago."""

    task_id: str
    generation: int
    age_s: float


class FlowWork(Struct, frozen=True):
    """The pending work for a flow, as returned by `take`.

    Attributes:
        steps: The steps to publish and then pass to `confirm`.
        has_more: Whether another call would return more steps.
        is_finished: Whether the flow has finished but is not yet closed.
        in_flight: The number of steps that have been taken but have not finished, if the flow is still running.
        handlers: The handler runs to publish and then pass to `confirm_handlers`.
        state: The state of the flow, if it has finished.
        last_results: The results of the node that finished the flow, unless that node is a gather.
    """

    steps: tuple[ReadyStep, ...] = ()
    has_more: bool = False
    is_finished: bool = False
    in_flight: int = 0
    handlers: tuple[HandlerRun, ...] = ()
    state: FlowState | None = None
    last_results: ResultPage | None = None


class FlowState(Struct, frozen=True):
    """The progress of a flow.

    Attributes:
        steps: The number of steps that have been added.
        finished: The number of steps that have a result.
        end: The node that finished the flow, or `None` if the flow is still running.
        has_failed: Whether the flow has finished with a failure.
        is_closed: Whether the flow's result has been recorded.
        generation: The number of times that the flow was resumed.
    """

    head: FlowHead
    steps: int
    finished: int
    end: int | None
    has_failed: bool = False
    is_closed: bool = False
    generation: int = 0


class ResultPage(Struct, frozen=True):
    """One page of a node's results.

    `total` is the number of results across all pages. An integer in `items` is the node number of a nested gather.
    `is_gather` is false if the page holds the result of a single step.
    """

    items: list[TaskResult | int]
    total: int = 1
    returns_errors: bool = False
    is_gather: bool = True


class StepStatus(Struct, frozen=True):
    """The status of a single flow step.

    Attributes:
        task_id: The step's task ID, which can be passed to `Service.handle`.
        name: The name of the step's task.
        state: `pending` until the step is submitted, `submitted` while it is queued, running or delayed, and then its
            outcome. `replaced` means that the step has returned a flow.
        parent: The task ID of the step that returned this step, or `None` if it was part of the submitted flow.
    """

    task_id: str
    name: str
    state: StepState
    parent: str | None = None
