"""Storage for the items of generator tasks.

The hash `fog:stream:<task id>` holds the items of one *run*, which is one call of the task's function. A run that
claims the stream discards the items of the previous run. A cursor names its run, so readers notice the change.

| Field | Content |
|---|---|
| `run` | The random ID of the run that owns the stream |
| `generation`, `created` | These fields of the run's `TaskMessage` |
| `count` | The number of items |
| `1`, `2`, ... | The JSON of each item |
| `state` | Empty while items may follow, `succeeded` or `skipped` once all are stored, and otherwise `closed` |
| The empty name | The bytes that are reserved in the memory budget, until the stream has a state |

The budget counts an open stream as steps, and any other as a result.
"""

from collections.abc import Sequence
from typing import Final, Literal, NamedTuple

from fogactors.store.client import FeatureStore
from fogactors.store.results import change_notification, result_key
from fogactors.store.scripts import LuaScript
from fogactors.store.transport import ttl_ms
from fogactors.wire.access import EXECUTORS, SUBMITTERS, RedisGrants
from fogactors.wire.messages import TaskMessage

PREFIX: Final = "fog:stream:"
STREAM_SHARE: Final = 0.1
"""The share of the store's memory limit that one stream may use."""
OPEN_TTL_S: Final = 7 * 86_400.0
"""The lifetime in seconds of a stream that is never closed. A run that outlasts it stores its items again."""
RESERVED_BYTES: Final = 4096
"""The least memory that a stream reserves in advance, so that most requests can skip the budget."""
BATCH_ITEMS: Final = 500
BATCH_BYTES: Final = 1 << 18
"""The size at which a request or a reply takes no further items."""

type Completion = Literal["succeeded", "skipped"]
type Rejection = Completion | Literal["superseded", "finished", "too large"]
"""Why a run may not write: another run has completed the stream or owns it, the task has a result, or the stream would
exceed `STREAM_SHARE`."""

STREAM_GRANTS: Final[RedisGrants] = {
    EXECUTORS: ("~fog:stream:* +hdel +hmget +hset +pexpire",),
    SUBMITTERS: ("~fog:stream:* +hmget",),
}

_APPEND: Final = LuaScript("streams/append")
_CLOSE: Final = LuaScript("streams/close")
_READ: Final = LuaScript("streams/read")


class StoredItems(NamedTuple):
    """A part of a stream.

    Attributes:
        run: The run that owns the stream, or an empty string if there is no stream.
        generation: The generation of that run.
        total: The number of items in the stream.
        state: The stream's state.
        has_result: Whether the task has a result, in any generation.
        items: The requested items, up to the first one that is missing.
    """

    run: str
    generation: int
    total: int
    state: str
    has_result: bool
    items: list[bytes]


class StreamStore(FeatureStore):
    """The store operations for streams."""

    async def append(
        self,
        task: TaskMessage,
        run: str,
        start: int,
        items: Sequence[bytes],
        *,
        size: int,
        may_claim: bool = False,
        completion: Completion | None = None,
        result_ttl_s: float,
    ) -> int | Rejection:
        """Store the items that follow position `start`, and return the number of items that the store has of this run.

        If that number is less than `start`, nothing was added, and the caller must send the missing items first.

        Args:
            task: The task's message.
            run: The ID of the run.
            start: The number of items that precede `items`.
            items: The JSON of each item.
            size: The memory that the run's items need, in bytes.
            may_claim: Whether to replace the items of another run.
            completion: The outcome of the run, if these are its last items.
            result_ttl_s: How long to keep a completed stream, in seconds.

        Raises:
            StoreFull: Steps and streams have reached their share of the memory.
        """
        reply = await _APPEND.run(
            self.transport,
            "store the items of a stream",
            stream=stream_key(task.id),
            result_key=result_key(task.id),
            run=run,
            generation=task.generation,
            created=str(task.created),
            start=start,
            items=items,
            size=size,
            may_claim=may_claim,
            completion=completion or "",
            result_ttl_ms=ttl_ms(result_ttl_s),
            notification=change_notification(task.id),
            durable=completion is not None,  # Until then, the writer can store lost items again.
        )
        return reply if isinstance(reply, int) else reply.decode()

    async def close(self, task: TaskMessage, result_ttl_s: float) -> None:
        """Make the stream of a task that has not succeeded evictable, and expire it in `result_ttl_s` seconds."""
        await _CLOSE.run(
            self.transport,
            "close a stream",
            stream=stream_key(task.id),
            generation=task.generation,
            result_ttl_ms=ttl_ms(result_ttl_s),
            durable=False,
        )

    async def read(self, task_id: str, run: str, position: int) -> StoredItems:
        """Return some of the items after a position, or the first items if the stream belongs to another run."""
        owner, generation, total, state, has_result, items = await _READ.run(
            self.transport,
            "read a stream",
            stream=stream_key(task_id),
            result_key=result_key(task_id),
            run=run,
            position=position,
            durable=False,
        )
        return StoredItems(
            owner.decode(errors="replace"), generation, total, state.decode(errors="replace"), bool(has_result), items
        )


def stream_key(task_id: str) -> str:
    return PREFIX + task_id
