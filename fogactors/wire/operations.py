"""The operations that a client without connections delegates to another process. Their replies are JSON.

A child process sends them to its worker, and an edge site sends them to its gateway. A site and its gateway may run
different versions, so the tags and the order of the fields must not change.
"""

from dataclasses import dataclass
from typing import Annotated, Final, Literal, get_args

from msgspec import Meta, Struct

from fogactors.wire.messages import UTC, Count, Seconds, TaskState

MAX_ID_LENGTH: Final = 900
Id = Annotated[str, Meta(min_length=1, max_length=MAX_ID_LENGTH)]


class Blob(Struct, frozen=True, array_like=True):
    """A large message or a payload, which is transferred in parts. Its ID is a `content_id`."""

    id: Annotated[str, Meta(pattern=r"^[0-9a-f]{32}\Z")]
    size: Count


Parcel = bytes | Blob
"""The body of a message. A large body, and any payloads that a body refers to, are transferred separately."""


class CancelRequest(Struct, frozen=True, array_like=True, tag="Cancel"):
    """A request to cancel a task or a flow, and to wait up to `wait_s` for its worker. Returns a `Cancellation`."""

    task_id: Id
    name: Annotated[str, Meta(max_length=1000)] = ""
    wait_s: Annotated[float, Meta(ge=0, le=10)] = 0.0
    result_ttl: Annotated[float, Meta(gt=0, le=1e9)] | None = None


class Where(Struct, frozen=True, array_like=True, tag=True):
    """A request for a `TaskStatus`."""

    task_id: Id


class FlowRequest(Struct, frozen=True, array_like=True, tag=True):
    """A request to read or resume a flow. For `steps`, `args` holds the number of the first step."""

    service: str
    method: Literal["state", "steps", "resume"]
    flow_id: Id
    args: tuple[Count, ...] = ()


class CallRequest(Struct, frozen=True, array_like=True, tag="Call"):
    """An `RpcRequest`, or an `ActorMessage` that expects a reply. Returns an `RpcReply` or an `ActorReply`."""

    kind: Literal["rpc", "ask"]
    message: Parcel
    timeout_s: Seconds


Operation = CancelRequest | Where | FlowRequest | CallRequest


@dataclass(frozen=True, kw_only=True, slots=True)
class Cancellation:
    """The outcome of a request to cancel a task.

    Attributes:
        task_id: The ID of the task.
        state: The task's state after the request. This is `cancelled` unless the task had already finished. It is
            `result_expired` if the task had finished and its outcome is no longer known.
        found: `running` or `waiting` if a worker held the task. `not held` means that the task was queued, delayed,
            already finished or unknown.
        worker: The worker that held the task, as `node/tier`, or `None`.
        note: A human-readable explanation, such as a warning that the task's thread is still running.
    """

    task_id: str
    state: TaskState | Literal["result_expired"]
    found: Literal["running", "waiting", "not held"]
    worker: str | None = None
    note: str = ""


@dataclass(frozen=True, kw_only=True, slots=True)
class TaskStep:
    """A step or a wait of a task, without its value.

    Attributes:
        name: The name that the task gave it.
        kind: `step`, `sleep`, `signal` or `run`.
        state: `pending`, `finished` (which includes a timeout or a failure), `abandoned` for a wait that the task no
            longer needs, or `received` for a signal that has arrived before its wait.
        since: When the wait started, in UTC, or `None`.
        until: When the sleep ends or the signal times out, in UTC, or `None`.
        child: The ID of the task or flow that the wait runs, or `None`.
    """

    name: str
    kind: Literal["step", "sleep", "signal", "run"]
    state: Literal["pending", "finished", "abandoned", "received"]
    since: UTC | None = None
    until: UTC | None = None
    child: str | None = None


@dataclass(frozen=True, kw_only=True, slots=True)
class TaskStatus:
    """The status of a task. This class is a dataclass, so a FastAPI endpoint can return it.

    Attributes:
        task_id: The ID of the task.
        state: `scheduled`, `queued or unknown`, `waiting`, `running`, or a final state: `succeeded`, `failed`,
            `cancelled`, `expired` or `worker_lost`. `scheduled` means that the task was submitted with a delay that
            has not elapsed. `waiting` means that the task is suspended, or is about to start in a worker or fair queue.
            The final state `result_expired` means that the task has finished, and that neither its result nor a
            readable record in the history remains.
        name: The name of the task, or an empty string if it is not known.
        worker: The worker that holds or last held the task, as `node/tier`, or `None`.
        attempts: The number of attempts so far.
        since: When the task entered this state, in UTC, or `None` if that is not known.
        progress: The most recent progress that the task reported, from 0 to 1, or `None`.
        note: The description that the task reported with its progress, or the reason why it is waiting or cancelled.
        error: The type and message of the exception with which the task failed, or an empty string.
        due: When a `scheduled` task may start, in UTC. It is `None` in other states.
        steps: Up to 100 of the task's waits and finished steps, starting with the pending waits.
    """

    task_id: str
    state: TaskState | Literal["running", "waiting", "scheduled", "queued or unknown", "result_expired"]
    name: str = ""
    worker: str | None = None
    attempts: int = 0
    since: UTC | None = None
    progress: float | None = None
    note: str = ""
    error: str = ""
    due: UTC | None = None
    steps: tuple[TaskStep, ...] = ()

    @property
    def is_finished(self) -> bool:
        """Whether the task has reached a final state."""
        return self.state in (*get_args(TaskState), "result_expired")
