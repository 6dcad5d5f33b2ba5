"""Task results and cancellations.

| Key | Type | Content |
|---|---|---|
| `fog:result:<task id>` | string | The JSON of a `TaskResult` |
| `fog:result:<task id>.django` | string | The Django backend's state of the task, as a `TaskResult` |
| `fog:cancelled` | sorted set | `<generation>:<task id>`, scored by expiry time (see `fogactors.store.pending`) |
"""

from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from datetime import datetime
from itertools import batched
from typing import Any, Final, Literal

from msgspec import Struct, json
from msgspec.structs import replace

from fogactors.errors import MessageTooLarge
from fogactors.store.budget import Backpressure, FlowBackpressure
from fogactors.store.finished import chunks_of
from fogactors.store.loss import CopyRequired
from fogactors.store.pending import PENDING_TTL_S
from fogactors.store.scripts import LuaScript
from fogactors.store.transport import Operations, ttl_ms
from fogactors.wire.codec import decode, encode
from fogactors.wire.ids import FLOW, notification_of
from fogactors.wire.messages import TaskMessage, TaskResult

RESULT_TTL_S: Final = 86_400.0
"""The default result TTL in seconds. Duplicate results for a task are ignored during this time."""
RESULT_PREFIX: Final = "fog:result:"
DJANGO_STATE: Final = ".django"
"""The suffix of the ID under which the Django backend stores a task's state."""
DONE: Final = "fog:done:"
"""The prefix of the channels on which results are announced. See `notification_of`."""
PUSHED: Final = ".pushed"
"""The suffix of the channel that announces pushed results to other clients, without notifying the submitter again."""
CHANGED: Final = "+"
"""The suffix of the token that announces a change to an unfinished task, such as an item of its stream."""
SMALL_BYTES: Final = 2048
"""The maximum size in bytes of a result that is included in its notification."""
CANCELLED: Final = "fog:cancelled"
CANCELLED_BATCH: Final = 2000
"""The number of cancellations to read per request, so that no request blocks the store for long."""
FINISHED_BATCH: Final = 200
"""The number of tasks that `finished` and `expired` look up per request."""

Recorded = Literal["recorded", "duplicate"]

MUST_WAIT: Final = -1
FLOW_MUST_WAIT: Final = -2
MUST_COPY: Final = -3
FINISHED_HOPS: Final = 999_999_999
"""The sentinel hop count that marks an attempt as finished. It exceeds the hop count of any real message."""

_RECORD: Final = LuaScript("results/record")
_RECORD_NEW: Final = LuaScript("results/record_new")
_CANCEL: Final = LuaScript("results/cancel")
_EXPIRED: Final = LuaScript("results/expired")
_REUSE: Final = LuaScript("results/reuse_id")
_CANCELLED: Final = LuaScript("results/read_cancelled")
_HAS_CANCELLED: Final = LuaScript("results/has_cancelled")
_RESTORE_CANCELLED: Final = LuaScript("results/restore_cancelled")


class ResultsReady(Struct, frozen=True, gc=False, omit_defaults=True):
    """The notification that tasks have results.

    Attributes:
        tokens: The token of each task. See `notification_of`.
        result: The task's result, if the notification is for a single task and is sent on its `result_channel`.
    """

    tokens: list[str]
    result: TaskResult | None = None


class FollowUp(Struct, frozen=True):
    """A call to a feature's Lua function from the script that stores a batch of results. It saves a request per task.

    It runs after the whole batch, and only if its task's result was stored. Of several follow-ups in a batch that have
    the same name and argument, only the first runs.

    Attributes:
        name: The name of a function in `follow_ups` (see `lua/results/_hooks.lua`).
        argument: The argument of that function.
        on_reply: Receives the function's reply, or `None` if the function failed or declined to run.
    """

    name: str
    argument: str
    on_reply: Callable[[Any], None] = lambda _: None


class ResultOperations(Operations):
    """The `Store` methods for results and cancellations. Recording the result of a flow step also advances its flow."""

    async def record(
        self,
        result: TaskResult,
        *,
        ttl_s: float = RESULT_TTL_S,
        can_wait: bool = False,
        is_provisional: bool = False,
        needs_intact: bool = False,
    ) -> Recorded:
        """Store a result and publish a notification on the task's `done_channel`.

        Nothing is stored if a result already exists for the same generation of the task or a newer one.

        Args:
            result: The result to store.
            ttl_s: How long to keep the result, in seconds, unless it has a `result_ttl`.
            can_wait: Whether the caller handles `Backpressure`. Such a caller also evicts older results.
            is_provisional: Whether the record describes an unfinished task. Such a record is never evicted.
            needs_intact: Whether the caller handles `CopyRequired`.

        Returns:
            `duplicate` if a different result was kept, otherwise `recorded`. Storing an identical result also returns
            `recorded`, so that a client can retry after a lost reply.

        Raises:
            Backpressure: The store is low on memory, and `can_wait` is true. Nothing was stored.
            FlowBackpressure: The result belongs to a flow step, flows have used up their share of the memory, and
                `can_wait` is true. Nothing was stored.
            CopyRequired: The store may have been emptied, and `needs_intact` is true. Nothing was stored.
        """
        task_id = result.task_id
        is_outcome = not (is_provisional or task_id.endswith(DJANGO_STATE))
        finished = [(task_id, result.generation)] if is_outcome else []
        reply = await _RECORD.run(
            self.transport,
            "record a result",
            starts_key=starts_key(result.generation, task_id),
            can_wait=can_wait,
            needs_intact=needs_intact,
            is_provisional=is_provisional,
            mark=result.submission or "",
            chunks=chunks_of(finished),
            is_discarded=_is_discarded(result),
            **_storing(result, result.result_ttl or ttl_s),
        )
        if reply == MUST_WAIT:
            raise Backpressure
        if reply == FLOW_MUST_WAIT:
            raise FlowBackpressure
        if reply == MUST_COPY:
            raise CopyRequired
        return "recorded" if reply else "duplicate"

    async def record_new(
        self,
        results: Sequence[TaskResult],
        *,
        registered: Sequence[TaskResult] = (),
        ttl_s: float = RESULT_TTL_S,
        channel: str | None = None,
        follow_ups: Sequence[tuple[int, FollowUp]] = (),
        needs_intact: bool = False,
    ) -> list[int]:
        """Store several results in one request.

        Each channel receives a single notification that lists the tokens of its finished tasks.

        To save CPU time, this method releases the key of a unique task only if the task has a follow-up for that.

        Args:
            results: The results to store. They must all have the same `result_ttl`.
            registered: Those of the results whose attempts were registered with `start_attempt`.
            ttl_s: How long to keep the results, in seconds, unless they have a `result_ttl`.
            channel: The `result_channel` of the first task. If the batch is a single small result, the notification
                includes the result, and is sent on this channel instead of the public one. See also `PUSHED`.
            follow_ups: The follow-ups, each with the index of its result.
            needs_intact: Whether the caller handles `CopyRequired`.

        Returns:
            The indexes of the results that were not stored. Pass each of those results to `record`.

        Raises:
            Backpressure: The store is low on memory. Nothing was stored.
            CopyRequired: The store may have been emptied, and `needs_intact` is true. Nothing was stored.
        """
        bodies = b"\0".join([*map(encode, results), b""])  # Each body ends with a NUL byte, which JSON escapes.
        if bodies.count(0) != len(results):  # A task has returned a `Raw` value that is not valid JSON.
            return list(range(len(results)))

        can_push = len(results) == 1 and len(bodies) <= SMALL_BYTES and self.transport.publishes_after_commit
        if channel and can_push:
            public_channel, token = notification_of(results[0].task_id)
            notifications = [DONE + channel, json.encode(ResultsReady([token], results[0]))]
            notifications += [DONE + public_channel + PUSHED, json.encode(ResultsReady([token]))]
        else:
            notifications = _notifications(results)
        claimed = results if any(result.submission for result in results) else ()
        if results and results[0].result_ttl:
            ttl_s = results[0].result_ttl

        try:
            reply = await _RECORD_NEW.run(
                self.transport,
                "record results",
                result_keys=[result_key(result.task_id) for result in results],
                attempt_keys=[key for result in registered for key in _attempt_keys(result)],
                claim_keys=[attempt_key(result.generation, result.task_id) for result in claimed],
                marks=[result.submission or "" for result in claimed],
                ttl_ms=ttl_ms(ttl_s),
                bodies=bodies,
                needs_intact=needs_intact,
                notifications=notifications,
                chunks=chunks_of([(result.task_id, result.generation) for result in results]),
                requests=[f"{index + 1} {follow_up.name} {follow_up.argument}" for index, follow_up in follow_ups],
            )
        except MessageTooLarge:
            return list(range(len(results)))
        if reply == MUST_WAIT:
            raise Backpressure
        if reply == MUST_COPY:
            raise CopyRequired
        others, follow_up_replies = reply
        for position, follow_up_reply in follow_up_replies:
            _, follow_up = follow_ups[int(position) - 1]
            follow_up.on_reply(follow_up_reply)
        return [position - 1 for position in others]

    async def result(self, task_id: str) -> TaskResult | None:
        """Return a task's result, or `None` if there is none."""
        body = await self.transport.command("read a result", "GET", result_key(task_id))
        return None if body is None else decode(body, TaskResult)

    async def results(self, task_ids: Sequence[str]) -> list[TaskResult]:
        """Return the results of those tasks that have one, with a single request."""
        bodies = await self.transport.command("read results", "MGET", *map(result_key, task_ids))
        return [decode(body, TaskResult) for body in bodies if body is not None]

    async def delete_result(self, task_id: str) -> None:
        """Delete a task's result, if it has one."""
        await self.transport.command("delete a result", "UNLINK", result_key(task_id), durable=False)

    async def finished(self, task_ids: Sequence[str]) -> list[str]:
        """Return the IDs in `task_ids` that have a stored result."""
        finished: list[str] = []
        for batch in batched(task_ids, FINISHED_BATCH, strict=False):
            bodies = await self.transport.command("look for results", "MGET", *map(result_key, batch))
            finished += (id_ for id_, body in zip(batch, bodies, strict=True) if body is not None)
        return finished

    async def expired(self, task_ids: Sequence[str], generation: int = 0) -> list[str]:
        """Return the IDs of the tasks that are known to have finished in `generation`, but no longer have a result."""
        expired: list[str] = []
        for batch in batched(task_ids, FINISHED_BATCH, strict=False):
            chunks = [argument for task_id in batch for argument in chunks_of([(task_id, generation)])]
            positions = await _EXPIRED.run(
                self.transport, "look for expired results", result_keys=map(result_key, batch), chunks=chunks
            )
            expired += (batch[int(position) - 1] for position in positions)
        return expired

    async def reuse_id(self, task_id: str) -> None:
        """Forget an earlier task with this ID if its result has expired, so that a new one counts as unfinished."""
        await _REUSE.run(self.transport, "reuse an ID", result_key=result_key(task_id), chunk=chunks_of([(task_id, 0)]))

    async def cancel(
        self, result: TaskResult, *, ttl_s: float = RESULT_TTL_S, keep_s: float = PENDING_TTL_S
    ) -> TaskResult | None:
        """Record a result with the state `cancelled`, and remember the cancellation for `keep_s` seconds.

        By default, it is remembered until a worker has discarded the task's message, or the task cannot arrive.

        Returns:
            The stored result. If the task had already finished, no cancellation is kept, and the return value is the
            earlier result, or `None` if that result has expired.
        """
        stored = await _CANCEL.run(
            self.transport,
            "cancel a task",
            cancelled=CANCELLED,
            keep_ms=ttl_ms(keep_s),
            chunk=chunks_of([(result.task_id, result.generation)]),
            **_storing(result, result.result_ttl or ttl_s),
        )
        return None if stored is None else decode(stored, TaskResult)

    async def cancelled(self) -> dict[str, int]:
        """Map the ID of each cancelled task to its most recently cancelled generation."""
        generations: dict[str, int] = {}
        cursor = "0"
        while True:
            cursor, members = await _CANCELLED.run(
                self.transport, "read the cancellations", cancelled=CANCELLED, cursor=cursor, count=CANCELLED_BATCH
            )
            for member in members:
                generation, _, task_id = member.decode(errors="replace").partition(":")
                if generation.isdecimal() and task_id:
                    generations[task_id] = max(int(generation), generations.get(task_id, 0))
            if int(cursor) == 0:
                return generations

    async def has_cancelled(self, tasks: Sequence[tuple[str, int]]) -> bool:
        """Return whether any of these pairs of a task ID and a generation has been cancelled."""
        members = [f"{generation}:{task_id}" for task_id, generation in tasks]
        return bool(
            await _HAS_CANCELLED.run(self.transport, "look for cancellations", cancelled=CANCELLED, members=members)
        )

    async def restore_cancelled(self, cancelled: Mapping[str, int]) -> None:
        """Add the cancellations that the store has lost. The argument has the format that `cancelled` returns."""
        # A cancellation applies to all generations of a flow, and the generation of an erased flow is not known.
        members: list[str] = []
        for task_id, generation in cancelled.items():
            stored_generation = 0 if task_id.endswith(FLOW) else generation
            members.append(f"{stored_generation}:{task_id}")

        for batch in batched(members, FINISHED_BATCH, strict=False):
            await _RESTORE_CANCELLED.run(
                self.transport,
                "restore the cancellations",
                cancelled=CANCELLED,
                keep_ms=ttl_ms(PENDING_TTL_S),
                members=batch,
            )


def _is_discarded(result: TaskResult) -> bool:
    """Return whether a cancelled result was created from the task's message. A flow has one message for each step."""
    return result.state == "cancelled" and result.created is not None and not result.task_id.endswith(FLOW)


def done_channel(task_id: str) -> str:
    """Return the channel on which a task's result is announced."""
    return DONE + notification_of(task_id)[0]


def change_notification(task_id: str) -> str:
    """Return the channel and the payload that wake the watchers of a task, separated by a space."""
    channel, token = notification_of(task_id)
    return f"{DONE}{channel} {json.encode(ResultsReady([token + CHANGED])).decode()}"


def _notifications(results: Sequence[TaskResult]) -> list[str | bytes]:
    """Return each channel on which the results are announced, followed by its payload."""
    finished: defaultdict[str, list[str]] = defaultdict(list)
    for result in results:
        channel, token = notification_of(result.task_id)
        finished[channel].append(token)

    arguments: list[str | bytes] = []
    for channel, tokens in finished.items():
        arguments += [DONE + channel, json.encode(ResultsReady(tokens))]
    return arguments


def _storing(result: TaskResult, ttl_s: float) -> dict[str, Any]:
    """Return the arguments that the scripts for storing a single result have in common."""
    channel, token = notification_of(result.task_id)
    return {
        "result_key": result_key(result.task_id),
        "attempt_key": attempt_key(result.generation, result.task_id),
        "task_id": result.task_id,
        "generation": result.generation,
        "body": encode(result),
        "ttl_ms": ttl_ms(ttl_s),
        "notification": f"{DONE}{channel} {json.encode(ResultsReady([token])).decode()}",
    }


def result_key(task_id: str) -> str:
    return RESULT_PREFIX + task_id


def attempt_key(generation: int, task_id: str) -> str:
    return f"fog:attempt:{generation}:{task_id}"


def starts_key(generation: int, task_id: str) -> str:
    return f"fog:attempt:starts:{generation}:{task_id}"


def _attempt_keys(result: TaskResult) -> tuple[str, str]:
    return attempt_key(result.generation, result.task_id), starts_key(result.generation, result.task_id)


def duplicate_result(task: TaskMessage, holder: str, now: datetime) -> TaskResult:
    """Return a result that redirects a duplicate's ID to `holder`, the ID of the task that holds its key.

    Edge sites and actors need this redirect because they return a task's ID before they can claim its key.
    """
    result = TaskResult(task_id=task.id, name=task.name, state="succeeded", generation=task.generation, finished=now)
    return replace(result, code="duplicate", see=holder, note=f"it has the same idempotency key as {holder}")


def holder_of(result: TaskResult | None) -> str | None:
    """Return the ID of the task that holds the idempotency key, if the result belongs to a duplicate."""
    if result is None or result.code != "duplicate":
        return None
    return result.see
