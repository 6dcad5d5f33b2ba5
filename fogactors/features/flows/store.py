"""Storage for flow state.

`model` defines the data types, and `FlowStore` runs the scripts in `lua`. The state transitions are in
`_advancing.lua`, and `_taking.lua` selects the steps to publish next.

**Nodes and slots.** A flow is stored as numbered nodes. Steps are numbered upward from 1, and gathers and error
handlers downward from -1. A node may fill a *slot*, which is the position of one member in the results of a gather.
Filling the special slot `END` finishes the flow. Each slot is filled only once.

    chain(a, gather([b, c], into=d))      node        1: a   2: b   3: c   -1: gather   4: d
                                          after       START  1      1                   -1
                                          slot               -1:0   -1:1                END
                                          skip_slot   END

There is no method for finishing a step. Instead, `Store.record`, `record_new` and `cancel` recognize a step by its ID
and advance the flow in the same atomic operation that stores the result, regardless of which process records it:

- A successful step fills its slot, and the nodes that wait for it become ready. A step that raised `Skip` fills its
  `skip_slot` instead, so the rest of its chain never becomes ready. Any other outcome fills the step's `error_slot`.
- A gather succeeds when its set of open slots is empty. A set is used because a counter would count a redelivered step
  twice. An empty gather has no members that could wait for the previous node, so it waits for that node itself.
- A result recorded under the ID of the flow itself, such as a cancellation, fills `END`. A step whose result has the
  code `flow_cancelled` also fills `END`. This is needed because only the executors, and not the store, learn of a
  cancellation during a store outage.

Ready steps form a transactional outbox: a client calls `take`, publishes the steps, and calls `confirm`. To save a
request, the scripts that add nodes or store a batch of results can also take the steps. The flow keeps a copy of each
result, and its keys do not expire until `close` is called, so a flow can outlive the result TTL.

`take` returns only the steps that fit in the window of their queue (see `windows`). To find them, it
sorts `ready` into ranges of scores: new entries, then one range for each queue, and then the steps that `defer` has
returned to the store. Within the range of a queue, the flow's tasks alternate, so that no task blocks the others.

**Returned flows.** The nodes that a step returns join the same flow under new numbers, and the last of them takes over
the step's slot. A step that has no slot acts as a gather with the single slot `<step>:0` instead. The nodes are first
*staged* in batches, and wait for a *gate*, which is a number that has no node. The last batch opens the gate and
finishes the step. If another run of the step starts staging or records a result before then, they are discarded.

**Error handlers.** Each step refers to its innermost handler, and each handler refers to the handler that encloses it.
A failure adds these handlers to a second outbox, once per generation of the flow. The flow is not closed until that
outbox is empty. *Finish handlers* form a separate list, which the flow's own result adds to that outbox.

**Resuming.** A failed flow continues to accept the results of its running steps, but `take` returns no more steps.
A step that fails the flow, or is cancelled because of the failure, is *halted*: it keeps its message, and is added to a
list. `resume` empties `END`, and makes the halted steps ready in their next generation. Results from earlier
generations are ignored from then on.

**Memory.** A flow fails if its own size exceeds half of the flow memory (see `fogactors.store.budget`). If flows
together have used up their share, a result that would enlarge a flow waits in the broker instead. Partially finished
flows could then deadlock, so the flow that crossed the limit becomes the *lead flow*, and may keep growing until it is
closed. The lead flow may stall, so the last part of the share is reserved for flows that are smaller than the average.
A closed flow counts as a result, and can be evicted, unless it is *protected* because a step has a dead letter.

| Key | Type | Content |
|---|---|---|
| `fog:flow:<id>` | hash | The fields in the next table |
| `fog:flow:<id>:open` | sorted set | Open slots, scored by gather |
| `fog:flow:<id>:pending` | sorted set | Pending nodes, scored by the node that they are waiting for |
| `fog:flow:<id>:ready` | sorted set | Ready steps, scored as described above |
| `fog:flow:<id>:taken` | sorted set | Taken steps, scored by lease expiry time, or infinity once confirmed |
| `fog:flow:<id>:handlers` | sorted set | Handler runs to publish, scored by lease expiry time |
| `fog:flow:due` | sorted set | Flows that are not closed, scored by the time at which `take` may have work |
| `fog:flow:resumed` | sorted set | `<generation>:<step id>` for dead letters to mark as replayed, scored by time |
| `fog:budget:lead` | string | The ID of the lead flow, which only executors and the reaper may read |

| Field | Content |
|---|---|
| `head`, `lease` | The `FlowHead`, and the deadline for the next batch while the flow is being submitted |
| `steps`, `gathers` | The highest and the lowest node number in use |
| `ended`, `unused` | The number of steps that have a result, and of step numbers that were discarded |
| `bytes` | The size of the flow |
| `stored` | The number of steps that are in fair queues |
| `indexed`, `expires` | The size of a failed flow in the eviction index, and its expiry time there |
| `<gather>:<position>` | The node that filled a slot |
| `node:<n>`, `task:<n>`, `result:<n>`, `ok:<n>` | A node, its message, its result, and whether it has succeeded |
| `staged:<n>` | The token, the number ranges and the size of the nodes that are staged for a step |
| `gap`, `gap:<n>` | Whether the next returned flow must skip step numbers, and where a skipped range ends |
| `handler`, `fired:<n>`, `failure:<run>` | The flow's innermost handler, when each handler last fired, and why |
| `finish` | The first finish handler |
| `generation:<n>` | The generation of a resumed step, or of the flow for `START` |
| `halted`, `halted:<i>` | The list of halted steps |
| `last` | The node that has the flow's value, even if a failure has filled `END` |
| `kept`, `protected` | Whether `close` kept all keys, and the size of a protected flow |

Times are in milliseconds and use the store's clock.
"""

from collections.abc import AsyncGenerator, Callable, Sequence
from functools import partial
from itertools import batched
from typing import Any, Final, cast

import msgspec
from msgspec import Raw

from fogactors.errors import TaskResultError, WireError
from fogactors.features.flows.model import (
    END,
    PAGE,
    START,
    FlowHead,
    FlowNode,
    FlowState,
    FlowWork,
    HandlerRun,
    ReadyStep,
    Replacement,
    Reservation,
    ResultPage,
    ResumedStep,
    Resumption,
    StepStatus,
    WindowTurn,
)
from fogactors.store.client import FeatureStore
from fogactors.store.pending import REVIEW_S, PendingStore
from fogactors.store.results import FollowUp
from fogactors.store.scripts import LuaScript
from fogactors.store.transport import ttl_ms
from fogactors.wire.access import EXECUTORS, RECORDERS, RedisGrants
from fogactors.wire.codec import decode, encode
from fogactors.wire.ids import FLOW, flow_key
from fogactors.wire.messages import TaskMessage, TaskResult

RESTORE_GAP: Final = 1_000_000
"""The number of step IDs that a restored flow skips before it adds the steps of a returned flow.

The broker may still hold steps that were added after the backup was taken. If their numbers were reused, their results
would be attributed to the wrong steps.
"""


FLOW_GRANTS: Final[RedisGrants] = {
    RECORDERS: (
        # Recording the result of a step advances its flow.
        "~fog:flow:* +exists +hexists +hget +hmget +zscore +hdel +hincrby +hset +hsetnx +persist +pexpire +zadd +zrem",
        "~fog:flow:* +pttl",
        # This pattern excludes `fog:flow:due`, because that key would reveal the IDs of all flows.
        "~fog:flow:*:* +zcard +zcount +zrange +unlink +zpopmin +zremrangebyscore",
        "~fog:window:* +hmget +zcard +zrank +zscore +hset +pexpire +unlink +zadd +zrem",
    ),
    (*EXECUTORS, "site-gateway"): ("~fog:window:* +zpopmin +zremrangebyscore",),
    ("dlq-reaper",): ("~fog:flow:due +zrange +zscan", "~fog:flow:resumed +zrange", "~fog:loss:survivors +sadd"),
}

_ADD: Final = LuaScript("flows/add")
_RESERVE: Final = LuaScript("flows/reserve")
_STAGE: Final = LuaScript("flows/stage")
_TAKE: Final = LuaScript("flows/take")
_RELEASE_WINDOW: Final = LuaScript("flows/release_window")
_DEFER: Final = LuaScript("flows/defer")
_CONFIRM: Final = LuaScript("flows/confirm")
_CONFIRM_HANDLERS: Final = LuaScript("flows/confirm_handlers")
_RESUME: Final = LuaScript("flows/resume")
_LIST_RESUMED: Final = LuaScript("flows/list_resumed")
_EDIT: Final = LuaScript("flows/edit")
_CLOSE: Final = LuaScript("flows/close")
_RELEASE: Final = LuaScript("flows/release")
_DUE: Final = LuaScript("flows/due")
_UNCLOSED: Final = LuaScript("flows/unclosed")
_SIZES: Final = LuaScript("flows/sizes")
_REOPEN: Final = LuaScript("flows/reopen")
_STATE: Final = LuaScript("flows/state")
_GENERATION: Final = LuaScript("flows/generation")
_RESULTS: Final = LuaScript("flows/results")
_STEPS: Final = LuaScript("flows/steps")

_NO_TASK: Final = FlowNode(number=0).task
_LEDGER_PREFIX: Final = b"flows fog:flow:"
RESUMED: Final = "fog:flow:resumed"
RESUMED_TTL_MS: Final = 365 * 86_400_000


class FlowStore(FeatureStore):
    """The store operations for flows, shared by all services."""

    async def _run(self, operation: str, script: LuaScript, flow_id: str, **arguments: Any) -> Any:
        return await script.run(self.transport, operation, flow=f"fog:flow:{flow_id}", id=flow_id, **arguments)

    async def add(self, head: FlowHead, nodes: Sequence[FlowNode], lease_s: float) -> bool:
        """Add the next batch of nodes to a flow. If it has finished and cannot be resumed, return `False` instead.

        Adding step 1 or a finish handler creates the flow. A gather must be added after its members, a handler before
        the nodes that refer to it, and the node with the slot `END` last. Until that node is added, each call must
        follow the previous call within `lease_s` seconds. If a call is late, the flow finishes without a result.

        Raises:
            StoreFull: Flows have reached their share of the memory, or this flow is too large.
        """
        return bool(await self._add(head, nodes, lease_s, window_size=None, step_lease_ms=None))

    async def add_and_take(
        self, head: FlowHead, nodes: Sequence[FlowNode], lease_s: float, window: int, step_lease_s: float
    ) -> FlowWork | None:
        """Call `add` and `take` in one script. Return `None` if `add` would return `False`."""
        reply = await self._add(head, nodes, lease_s, window_size=window, step_lease_ms=round(step_lease_s * 1000))
        return decode_work(head.id, reply) if reply else None

    async def _add(self, head: FlowHead, nodes: Sequence[FlowNode], lease_s: float, **taking: int | None) -> Any:
        return await self._run(
            "submit a flow",
            _ADD,
            head.id,
            head=encode(head),
            lease_ms=round(lease_s * 1000),
            encoded_nodes=_encode_nodes(nodes),
            has_first_step=any(node.number == 1 or node.is_finish for node in nodes),
            **taking,
        )

    async def reserve(
        self, flow_id: str, step: int, generation: int, token: str, nodes: Sequence[FlowNode]
    ) -> Reservation | Replacement:
        """Reserve numbers and memory for the nodes that a step has returned, and discard those of its earlier runs.

        Args:
            flow_id: The ID of the flow.
            step: The number of the step.
            generation: The generation of the step's message.
            token: A string without whitespace that identifies this run of the step.
            nodes: All the nodes of the returned flow. They are only used to compute its size, and are not stored.

        Raises:
            TaskResultError: The flow would be too large.
        """
        steps = sum(node.number > 0 for node in nodes)
        reply = await self._run(
            "reserve the steps of a returned flow",
            _RESERVE,
            flow_id,
            step=step,
            step_generation=generation,
            token=token,
            new_steps=steps,
            new_gathers=len(nodes) - steps,
            node_bytes=len(_encode_nodes(nodes)),
        )
        if isinstance(reply, bytes):
            return cast("Replacement", reply.decode())
        if len(reply) == 1:
            raise TaskResultError(f"the returned flow cannot be stored: {reply[0].decode()}")
        return Reservation(decode(reply[0], FlowNode), reply[1], reply[2])

    async def stage(
        self, flow_id: str, step: int, generation: int, token: str, nodes: Sequence[FlowNode], *, is_last: bool
    ) -> Replacement:
        """Add the next batch of the nodes for which `reserve` was called. The last batch replaces the step."""
        reply = await self._run(
            "store a returned flow",
            _STAGE,
            flow_id,
            step=step,
            step_generation=generation,
            token=token,
            encoded_nodes=_encode_nodes(nodes),
            is_last=is_last,
        )
        return reply.decode()

    async def take(self, flow_id: str, window: int, lease_s: float, turn: WindowTurn | None = None) -> FlowWork:
        """Lease a page of ready steps for publishing. If a queue's window is full, add the flow to its waiting list.

        Args:
            flow_id: The ID of the flow.
            window: The maximum number of steps per queue, for all flows together. If the steps do not name their
                queues, it is the maximum number of this flow's steps that may be taken but unfinished.
            lease_s: Seconds after which the steps can be taken again, unless they are confirmed or have finished.
            turn: The flow's turn, if `release` has returned one.
        """
        reply = await self._run(
            "advance a flow",
            _TAKE,
            flow_id,
            window_size=window,
            lease_ms=round(lease_s * 1000),
            turn_queue=turn.queue if turn else None,
            turn_steps=turn.steps if turn else None,
        )
        return decode_work(flow_id, reply)

    async def release(self, queue: str, sequence: int, window: int, lease_s: float, limit: int) -> list[WindowTurn]:
        """Record that the steps up to `sequence` have left a queue, and share the free slots among waiting flows.

        Return up to `limit` turns to pass to `take`. A flow whose turn is not used is due after `lease_s` seconds.
        """
        steps, *flow_ids = await _RELEASE_WINDOW.run(
            self.transport,
            "release a flow window",
            queue=queue,
            sequence=sequence,
            size=window,
            lease_ms=round(lease_s * 1000),
            limit=limit,
            durable=False,
        )
        return [WindowTurn(flow_id.decode(errors="replace"), queue, steps) for flow_id in flow_ids]

    async def defer(self, flow_id: str, number: int, copy: bytes, delay_s: float, window: int) -> bool:
        """Try to delay a step in the store. If this returns `False`, publish the step to a delay queue instead.

        Steps return from a delay queue regardless of the window. The store therefore keeps a step if flows are waiting
        for the window, or if `window` steps are already delayed. `take` returns `copy` after `delay_s` seconds.
        """
        task = decode(copy, TaskMessage)
        version = (task.generation << 32) + task.hops  # This orders copies by generation, and then by hops.
        is_deferred = await self._run(
            "defer a step",
            _DEFER,
            flow_id,
            window_size=window,
            number=number,
            copy=copy,
            version=version,
            delay_ms=ttl_ms(delay_s),
        )
        return bool(is_deferred)

    async def confirm(self, flow_id: str, numbers: Sequence[int]) -> None:
        """Record that steps leased by `take` have been published. If this write is lost, they are republished."""
        await self._run("confirm the steps of a flow", _CONFIRM, flow_id, numbers=numbers, durable=False)

    async def confirm_handlers(self, flow_id: str, names: Sequence[str]) -> None:
        """Record that handler runs leased by `take` have been published."""
        await self._run("confirm the error handlers of a flow", _CONFIRM_HANDLERS, flow_id, runs=names)

    async def close(self, flow_id: str, ttl_s: float, generation: int | None = None, failed_ttl_s: float = 0) -> bool:
        """Set a finished flow to expire, once its result is recorded. Return true if it must publish handlers first.

        Args:
            flow_id: The ID of the flow.
            ttl_s: How long to keep the flow, in seconds.
            generation: The generation that has finished. If the flow has since been resumed or has fired a handler, it
                stays open. With `None`, the flow is always closed, and cannot be resumed.
            failed_ttl_s: How long to keep a flow that can be resumed, in seconds. With 0, it is kept for a week, and
                for as long as any of its steps has a dead letter.
        """
        reply = await self._run(
            "close a flow",
            _CLOSE,
            flow_id,
            generation=generation,
            ttl_ms=round(ttl_s * 1000),
            failed_ttl_ms=round((failed_ttl_s or REVIEW_S) * 1000),
            waits_for_dead_letters=not failed_ttl_s,
        )
        return bool(reply)

    async def release_failed(self, flow_id: str, horizon_ms: int | None = None) -> None:
        """Let a failed flow expire, unless a step has a dead letter or the flow's review time is after the horizon."""
        await self._run("release a failed flow", _RELEASE, flow_id, horizon_ms=horizon_ms)

    async def reclaim(self, horizon_ms: int) -> None:
        """Release the failed flows whose dead letters no longer exist. See `fogactors.store.pending`."""
        prefix = flow_key("")
        async for keys in PendingStore(self.transport).keys(f"{prefix}*{FLOW}"):
            for key in keys:
                await self.release_failed(key.removeprefix(prefix), horizon_ms)

    async def resume(self, flow_id: str, step: int = START, generation: int = 0) -> Resumption:
        """Resume a failed flow by restarting its halted steps, and delete the flow's result.

        For the replay of a dead letter, pass the step's number and the generation of the replay.

        Raises:
            StoreFull: Flows have reached their share of the memory.
        """
        reply = await self._run("resume a flow", _RESUME, flow_id, step=step, wanted=generation)
        return reply.decode()

    async def edit(self, flow_id: str, step: int, generation: int, task: bytes) -> None:
        """Replace the message of a step that failed in `generation`, unless the step cannot or need not run again."""
        await self._run("edit a step", _EDIT, flow_id, step=step, failed_generation=generation, message=task)

    async def resumed(self) -> list[ResumedStep]:
        """Return a page of the failed steps that `resume` has restarted, oldest first."""
        rows = await _LIST_RESUMED.run(self.transport, "list the resumed steps", resumed=RESUMED, durable=False)
        return [ResumedStep(step.decode(), generation, age_ms / 1000) for step, generation, age_ms in rows]

    async def forget_resumed(self, step: ResumedStep) -> None:
        """Remove a step from the list that `resumed` returns."""
        await self.transport.command("forget a resumed step", "ZREM", RESUMED, f"{step.generation}:{step.task_id}")

    async def generation(self, flow_id: str, number: int) -> int:
        """Return the current generation of a step, or of the flow for `START`."""
        return int(await self._run("read a generation", _GENERATION, flow_id, number=number, durable=False))

    async def due(self, limit: int, lease_s: float = 0.0) -> list[str]:
        """Return the IDs of up to `limit` flows that may have pending work for `take`, most overdue first.

        The returned flows are not due again for `lease_s` seconds unless `take` succeeds. This prevents flows that
        fail repeatedly from starving the others.
        """
        flow_ids = await _DUE.run(
            self.transport, "find due flows", limit=limit, lease_ms=round(lease_s * 1000), durable=False
        )
        return [flow_id.decode(errors="replace") for flow_id in flow_ids]

    async def unclosed(self) -> AsyncGenerator[str]:
        """Yield the ID of each flow that has not been closed, possibly more than once."""
        cursor = b"0"
        while True:
            cursor, ids_and_scores = await _UNCLOSED.run(self.transport, "list the flows", cursor=cursor, durable=False)
            for flow_id in ids_and_scores[::2]:
                yield flow_id.decode(errors="replace")
            if int(cursor) == 0:
                return

    async def largest(self, limit: int) -> dict[str, int]:
        """Return the IDs and sizes in bytes of up to `limit` flows that have not been closed, largest first."""
        sizes: dict[str, int] = {}
        last = -1
        while len(sizes) < limit:
            page = await _SIZES.run(self.transport, "list the flows", last=last, durable=False)
            if not page:
                break
            ascending = list(zip(page[::2], page[1::2], strict=True))
            for entry, size in reversed(ascending):
                if entry.startswith(_LEDGER_PREFIX):  # The ledger also lists schedules.
                    flow_id = entry.removeprefix(_LEDGER_PREFIX).decode(errors="replace")
                    sizes.setdefault(flow_id, int(size))
            last -= PAGE
        return dict(list(sizes.items())[:limit])

    async def reopen(self, flow_id: str, loss: str) -> None:
        """Make `take` return a restored flow's unfinished steps again, because the broker may no longer have them.

        Only the first call for each `loss` has an effect.
        """
        await self._run("resume a restored flow", _REOPEN, flow_id, loss=loss)

    async def state(self, flow_id: str) -> FlowState | None:
        """Return the progress of a flow, or `None` if the flow does not exist."""
        reply = await self._run("read a flow", _STATE, flow_id)
        return _decode_state(flow_id, reply)

    async def results(self, flow_id: str, node: int, start: int) -> ResultPage | None:
        """Return a step's result, or a page of a gather's results starting at position `start`.

        A replaced step that has no slot has the results of the flow that it returned. Return `None` if the node has not
        finished.
        """
        reply = await self._run("read the results of a flow", _RESULTS, flow_id, node=node, first=start)
        return _decode_page(reply)

    async def steps(self, flow_id: str, start: int) -> list[StepStatus]:
        """Return one page of step statuses, starting at step number `start`."""
        rows = await self._run("read the steps of a flow", _STEPS, flow_id, first=start, durable=False)
        statuses: list[StepStatus] = []
        for number, name, state, parent in rows:
            parent_id = f"{flow_id}.{parent}" if parent else None
            statuses.append(StepStatus(f"{flow_id}.{number}", name.decode(), state.decode(), parent_id))
        return statuses

    async def messages(self, flow_id: str) -> AsyncGenerator[bytes]:
        """Yield the messages of a running flow's unfinished steps and handlers."""
        read = partial(self.transport.command, "read the tasks of a flow", "HMGET", flow_key(flow_id), durable=False)
        end, last, finish = await read(END, "steps", "finish")
        if end is not None:
            return

        numbers: Sequence[int] = [*range(1, int(last or 0) + 1), *([int(finish)] if finish else ())]
        seen = {0}
        while numbers:  # The first round reads the steps, and each further round the handlers that enclose them.
            handlers: set[int] = set()
            for page in batched(numbers, PAGE, strict=False):
                values = await read(*(f"{field}:{number}" for number in page for field in ("node", "task")))
                for node, body in batched(values, 2, strict=True):
                    if node and body:
                        handlers.add(decode(node, FlowNode).handler)
                        yield body
            numbers = sorted(handlers - seen)
            seen |= handlers


def take_follow_up(flow_id: str, window: int, lease_s: float, on_reply: Callable[[Any], None]) -> FollowUp:
    """Return the follow-up that is equivalent to `FlowStore.take`. Pass its reply to `decode_work`."""
    return FollowUp("take_steps", f"{window} {round(lease_s * 1000)} {flow_id}", on_reply)


def decode_work(flow_id: str, reply: Any) -> FlowWork:
    """Decode the reply of a script that has taken steps. Raises `WireError` if the flow is corrupt."""
    ready, has_more, outcome, in_flight, runs = reply
    steps = [ReadyStep(number, Raw(task), bool(is_repeat), *rest) for number, task, is_repeat, *rest in ready]
    handlers = [
        HandlerRun(name.decode(), Raw(task), failure, *map(bool, flags)) for name, task, failure, *flags in runs
    ]
    state = None
    last_results = None
    if outcome:
        state = _decode_state(flow_id, outcome[0])
        last_results = _decode_page(outcome[1])
    return FlowWork(
        steps=tuple(steps),
        has_more=bool(has_more),
        is_finished=bool(outcome),
        in_flight=in_flight,
        handlers=tuple(handlers),
        state=state,
        last_results=last_results,
    )


def _decode_state(flow_id: str, reply: Any) -> FlowState | None:
    head, steps, unused, finished, end, generation, has_failed, is_closed = reply
    if head is None:
        return None
    try:
        return FlowState(
            head=decode(head, FlowHead),
            steps=int(steps) - int(unused or 0),
            finished=int(finished or 0),
            end=None if end is None else int(end),
            has_failed=bool(has_failed),
            is_closed=bool(is_closed),
            generation=int(generation or 0),
        )
    except (TypeError, ValueError) as error:
        raise WireError(f"the state of flow {flow_id} cannot be read: {error}") from error


def _decode_page(reply: Any) -> ResultPage | None:
    if not reply:
        return None
    bodies, total, returns_errors, is_gather = reply
    items: list[TaskResult | int] = []
    for body in bodies:
        if isinstance(body, int):  # This is the number of a nested gather.
            items.append(body)
        else:
            items.append(decode(body, TaskResult))
    return ResultPage(items, total, bool(returns_errors), bool(is_gather))


def _encode_nodes(nodes: Sequence[FlowNode]) -> bytes:
    """Encode each node and its message as a pair of JSON strings, because the scripts store them separately."""
    pairs: list[tuple[str, str]] = []
    for node in nodes:
        without_task = encode(msgspec.structs.replace(node, task=_NO_TASK))
        pairs.append((without_task.decode(), bytes(node.task).decode()))
    return msgspec.json.encode(pairs)
