"""The store operations for flows, and their scripts. See `fogactors.store.flows` for the data model."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Sequence
from typing import Any, Final, cast

import msgspec
from msgspec import Raw

from fogactors.errors import TaskResultError, WireError
from fogactors.messages import TaskMessage, TaskResult
from fogactors.store.flows import outbox
from fogactors.store.flows.model import (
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
    Turn,
)
from fogactors.store.flows.rules import STEP_BYTES, script
from fogactors.store.transport import LuaScript, Operations, ttl_ms
from fogactors.wire.codec import decode, encode

RESTORE_GAP: Final = 1_000_000
"""The number of step IDs that a restored flow skips before it adds the steps of a returned flow.

The broker may still hold steps that were added after the backup was taken. If their numbers were reused, their results
would be attributed to the wrong steps.
"""

_ADDING: Final = """
-- Each of the nodes is a pair of strings: the node without its task, and the task. Returns the highest new step number.
local function add_nodes(nodes)
  local last
  for _, each in ipairs(nodes) do
    local node = cjson.decode(each[1])
    if node.slot == END then redis.call('HDEL', flow, 'lease') end
    if redis.call('HSETNX', flow, 'node:' .. node.number, each[1]) == 1 then
      if node.slot and not has(flow, node.slot) then
        redis.call('ZADD', flow .. ':open', gather_of(node.slot), node.slot)
      end
      if node.number > 0 then last = node.number end
      if node.number > 0 or node.handles then redis.call('HSET', flow, 'task:' .. node.number, each[2]) end
      if node.handles == 'flow' then redis.call('HSET', flow, 'handler', node.number) end
      if not node.handles then enqueue(flow, node) end
    end
  end
  return last
end
"""

_ADD: Final = script(f"""{_ADDING}
-- ARGV: head, lease, a JSON array of the nodes, and 1 if they include step 1.
local nodes, now = cjson.decode(ARGV[4]), now_ms()
if has(flow, END) and not is_resumable(flow, id) then return 0 end
local is_new, first = redis.call('EXISTS', flow) == 0, cjson.decode(nodes[1][1]).number
if is_new and ARGV[5] == '0' then return 0 end
local rejected = is_new and rejection('flows') or measure().is_full and out_of_memory()
if rejected then return rejected end
revive(flow, id)
if not has(flow, 'node:' .. first) then
  local bytes = #ARGV[2] + #ARGV[4] + {STEP_BYTES} * #nodes
  local size = size_of(flow) -- A submitter cannot wait, so it may use only memory that other flows do not use.
  local reason = size_error(size + bytes, budget.flow_memory - (budget.flows - size))
  if reason then return out_of_memory(reason) end
  grow(flow, bytes)
end
redis.call('HSET', flow, 'head', ARGV[2], 'lease', now + ARGV[3])
redis.call('ZADD', DUE, 'LT', now, id)
local last = add_nodes(nodes)
if last then redis.call('HSET', flow, 'steps', last) end
return 1
""")

_REPLACING: Final = """
-- ARGV: step, generation, token, and then the script's own arguments.
local step = ARGV[2]
if is_replaced(flow, step) then return 'replaced' end
if not has(flow, 'task:' .. step) or has(flow, 'result:' .. step) then return 'obsolete' end
if tonumber(ARGV[3]) < number_at(flow, 'generation:' .. step) then return 'obsolete' end
if has(flow, END) and not is_resumable(flow, id) then return 'obsolete' end
if measure().is_full or has(flow, 'lease') then return 'wait' end -- The submitter is still choosing node numbers.
revive(flow, id)
"""

_RESERVE: Final = script(f"""{_REPLACING}
-- ARGV: the number of steps, the number of other nodes, their size. Returns a `Replacement`, a `Reservation`, or
-- an array with the reason why the flow would be too large.
if staged_for(flow, step) ~= ARGV[4] then
  discard_staged(flow, step)
  local bytes = ARGV[7] + {STEP_BYTES} * (ARGV[5] + ARGV[6])
  local reason = size_error(size_of(flow) + bytes, budget.flow_memory)
  if reason then return {{reason}} end
  if must_wait(flow, id, bytes) then return 'wait' end
  grow(flow, bytes)
  local steps, gate = number_at(flow, 'steps'), number_at(flow, 'gathers') - 1
  if redis.call('HDEL', flow, 'gap') == 1 then
    redis.call('HSET', flow, 'gap:' .. steps + 1, steps + 1 + {RESTORE_GAP})
    redis.call('HINCRBY', flow, 'unused', {RESTORE_GAP})
    steps = steps + {RESTORE_GAP}
  end
  while has(flow, 'node:' .. gate) do gate = gate - 1 end
  local staged = table.concat({{ARGV[4], steps + 1, steps + ARGV[5], gate, gate - ARGV[6], bytes}}, ' ')
  redis.call('HSET', flow, 'staged:' .. step, staged, 'steps', steps + ARGV[5], 'gathers', gate - ARGV[6])
end
local _, first, _, gate = staged_for(flow, step)
return {{redis.call('HGET', flow, 'node:' .. step), first - 1, tonumber(gate)}}
""")

_STAGE: Final = script(f"""{_ADDING}{_REPLACING}
-- ARGV: a JSON array of the nodes, and 1 if they are the last. Returns a `Replacement`.
local token, _, _, gate = staged_for(flow, step)
if token ~= ARGV[4] then return 'wait' end
add_nodes(cjson.decode(ARGV[5]))
if ARGV[6] == '0' then return 'staged' end
put_result(flow, step, stub('replaced'))
redis.call('HDEL', flow, 'staged:' .. step, 'task:' .. step)
redis.call('ZADD', DUE, 'LT', now_ms(), id)
release(flow, gate)
return 'replaced'
""")

_RESUME: Final = script("""
-- ARGV: a replayed step (0 for none), its new generation, how long to keep RESUMED. Returns a `Resumption`.
local RESUMED, step, wanted = 'fog:flow:resumed', tonumber(ARGV[2]), tonumber(ARGV[3])
if not has(flow, 'head') then return 'gone' end
local is_running = not has(flow, END)
if step > 0 and number_at(flow, 'generation:' .. step) >= wanted then return 'unchanged' end
if not is_running and not has_failed(flow) then return 'not needed' end
local is_abandoned = (tonumber(redis.call('HGET', flow, 'lease')) or math.huge) <= now_ms()
local is_intact = is_running and redis.call('ZSCORE', DUE, id) or is_resumable(flow, id)
if is_abandoned or not is_intact then return 'incomplete' end
if step > 0 and not has(flow, 'task:' .. step) then return 'not needed' end
if step == 0 and is_running then return 'unchanged' end
local rejected = has(flow, 'kept') and rejection('flows') or measure().is_full and out_of_memory()
if rejected then return rejected end
revive(flow, id)
for i = 1, number_at(flow, 'halted') do
  local number = number_at(flow, 'halted:' .. i)
  local state, generation = state_of(redis.call('HGET', flow, 'result:' .. number))
  generation = math.max(generation, number_at(flow, 'generation:' .. number))
  if state ~= 'cancelled' and state ~= 'succeeded' then
    redis.call('ZADD', RESUMED, now_ms(), generation .. ':' .. id .. '.' .. number)
    redis.call('PEXPIRE', RESUMED, ARGV[4])
  end
  -- After a restore, the step may have finished in a later generation, which executors would discard as a duplicate.
  local latest = redis.pcall('GET', 'fog:result:' .. id .. '.' .. number)
  if type(latest) == 'string' then generation = math.max(generation, (select(2, state_of(latest)))) end
  restart(flow, number, generation + 1)
  redis.call('HDEL', flow, 'halted:' .. i)
end
-- A dead letter is published before the result is recorded, so the replayed step may not have been halted yet.
if step > 0 and number_at(flow, 'generation:' .. step) < wanted then restart(flow, step, wanted) end
redis.call('ZADD', DUE, 'LT', now_ms(), id)
if is_running then return 'unchanged' end
redis.call('HDEL', flow, END, 'result:0', 'halted', 'indexed', 'expires')
redis.call('HINCRBY', flow, 'generation:0', 1)
redis.call('PEXPIRE', 'fog:result:' .. id, 0)
if has(flow, 'last') then fill(flow, END, number_at(flow, 'last')) end
return 'resumed'
""")

_LIST_RESUMED: Final = script("""
-- Returns the fields of each `ResumedStep`, with the age in ms.
local found, steps, now = redis.call('ZRANGE', KEYS[1], 0, PAGE - 1, 'WITHSCORES'), {}, now_ms()
for i = 1, #found, 2 do
  local generation, step = string.match(found[i], '^(%d+):([!-~]+)$')
  if step and tostring(tonumber(generation)) == generation then
    steps[#steps + 1] = {step, tonumber(generation), now - found[i + 1]}
  else -- An unreadable entry must not block the others.
    redis.call('ZREM', KEYS[1], found[i])
  end
end
return steps
""")

_EDIT: Final = script("""
-- ARGV: step, the generation that failed, message.
local old = redis.call('HGET', flow, 'task:' .. ARGV[2])
if not old or number_at(flow, 'generation:' .. ARGV[2]) > tonumber(ARGV[3]) then return end
if has(flow, END) and not is_resumable(flow, id) then return end
if measure().is_full then return out_of_memory() end
revive(flow, id)
grow(flow, #ARGV[4] - #old)
redis.call('HSET', flow, 'task:' .. ARGV[2], ARGV[4])
""")

_CLOSE: Final = script("""
-- ARGV: ttl, the generation that has finished ('' for a corrupt flow), the ttl if the flow can be resumed.
local generation = tonumber(ARGV[3])
if generation and not has(flow, END) then return end
if generation and (generation < number_at(flow, 'generation:0') or redis.call('EXISTS', handlers) == 1) then return end
local is_kept = generation and is_resumable(flow, id)
if redis.call('ZREM', DUE, id) == 0 then return end
local bytes = tonumber(redis.pcall('HGET', flow, 'bytes')) or 0
set_size('flows', flow, 0)
if is_kept then
  -- Index only the growth. A late result does not change the expiry time, so the earlier index entries stay valid.
  local now, indexed = now_ms(), number_at(flow, 'indexed')
  local ttl = math.max(1, (tonumber(redis.call('HGET', flow, 'expires')) or now + math.max(ARGV[2], ARGV[4])) - now)
  redis.call('HSET', flow, 'kept', 1, 'indexed', math.max(bytes, indexed), 'expires', now + ttl)
  index_results(keys_of_flow(flow), math.max(0, bytes - indexed), ttl)
  for _, key in ipairs(keys_of_flow(flow)) do redis.call('PEXPIRE', key, ttl) end
  return
end
redis.call('UNLINK', flow .. ':open', flow .. ':pending', ready, handlers)
redis.call('ZREMRANGEBYSCORE', taken, '-inf', '(inf')
retain(id, {flow, redis.call('EXISTS', taken) == 1 and taken or nil}, bytes, ARGV[2])
""")

_DUE: Final = script("""
-- ARGV: limit, lease.
local now = now_ms()
local due = redis.call('ZRANGE', DUE, '-inf', now, 'BYSCORE', 'LIMIT', 0, ARGV[2])
if #due > 0 then ignore_memory_limit() end
for _, each in ipairs(due) do redis.call('ZADD', DUE, now + ARGV[3], each) end
return due
""")

_UNCLOSED: Final = script("return redis.call('ZSCAN', DUE, ARGV[2], 'COUNT', PAGE)")

_SIZES: Final = script("return redis.call('ZRANGE', LEDGER, ARGV[2] - PAGE + 1, ARGV[2], 'WITHSCORES')")

_REOPEN: Final = script("""
-- ARGV: an identifier of the data loss.
-- Attempt records are deleted, because the executor would otherwise reject the republished steps as duplicates.
if not redis.call('ZSCORE', DUE, id) or redis.call('HGET', flow, 'reopened') == ARGV[2] then return end
ignore_memory_limit()
redis.call('HSET', flow, 'reopened', ARGV[2], 'gap', 1)
for _, step in ipairs(redis.call('ZRANGE', taken, 0, -1)) do
  redis.call('ZADD', taken, 0, step)
  redis.call('PEXPIRE', 'fog:attempt:' .. number_at(flow, 'generation:' .. step) .. ':' .. id .. '.' .. step, 0)
end
redis.call('ZADD', DUE, 'LT', now_ms(), id)
""")

_STATE: Final = script(f"{outbox.READING}return read_state()")

_GENERATION: Final = script("return tonumber(redis.pcall('HGET', flow, 'generation:' .. ARGV[2])) or 0")

_RESULTS: Final = script(f"{outbox.READING}return read_results(ARGV[2], ARGV[3])")

_STEPS: Final = script("""
-- ARGV: start. Returns the number, the name, the state and the parent of each step.
local steps, is_running, number, last = {}, not has(flow, END), tonumber(ARGV[2]), number_at(flow, 'steps')
while number <= last and #steps < PAGE do
  local node = node_of(flow, number)
  if is_part(flow, node) then
    local result, lease = redis.call('HGET', flow, 'result:' .. number), redis.call('ZSCORE', taken, number)
    local is_submitted = lease and (is_running or tonumber(lease) == math.huge)
    local state = result and state_of(result) or is_submitted and 'submitted' or is_running and 'pending' or 'cancelled'
    steps[#steps + 1] = {number, node.name or '', state, node.parent or 0}
  end
  number = not node and tonumber(redis.call('HGET', flow, 'gap:' .. number)) or number + 1
end
return steps
""")

_NO_TASK: Final = FlowNode(number=0).task
_LEDGER_PREFIX: Final = b"flows fog:flow:"
_RESUMED: Final = "fog:flow:resumed"
_RESUMED_TTL_MS: Final = 365 * 86_400_000


class FlowStore(Operations):
    """The store operations for flows, shared by all services."""

    async def _run(self, operation: str, lua: LuaScript, flow_id: str, *args: Any, durable: bool = True) -> Any:
        return await self.transport.run(operation, lua, [f"fog:flow:{flow_id}"], [flow_id, *args], durable=durable)

    async def add(self, head: FlowHead, nodes: Sequence[FlowNode], lease_s: float) -> bool:
        """Add the next batch of nodes to a flow. If it has finished and cannot be resumed, return `False` instead.

        Adding step 1 creates the flow. A gather must be added after its members, a handler before the nodes that refer
        to it, and the node with the slot `END` last. Until that node is added, each call must follow the previous call
        within `lease_s` seconds. If a call is late, the `START` node finishes the flow without a result.

        Raises:
            StoreFull: Flows have reached their share of the memory, or this flow is too large.
        """
        args = (encode(head), round(lease_s * 1000), _encode_nodes(nodes), int(any(n.number == 1 for n in nodes)))
        return bool(await self._run("submit a flow", _ADD, head.id, *args))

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
        args = (step, generation, token, steps, len(nodes) - steps, len(_encode_nodes(nodes)))
        reply = await self._run("reserve the steps of a returned flow", _RESERVE, flow_id, *args)
        if isinstance(reply, bytes):
            return cast("Replacement", reply.decode())
        if len(reply) == 1:
            raise TaskResultError(f"the returned flow cannot be stored: {reply[0].decode()}")
        return Reservation(decode(reply[0], FlowNode), reply[1], reply[2])

    async def stage(
        self, flow_id: str, step: int, generation: int, token: str, nodes: Sequence[FlowNode], *, is_last: bool
    ) -> Replacement:
        """Add the next batch of the nodes for which `reserve` was called. The last batch replaces the step."""
        args = (step, generation, token, _encode_nodes(nodes), int(is_last))
        return (await self._run("store a returned flow", _STAGE, flow_id, *args)).decode()

    async def take(self, flow_id: str, window: int, lease_s: float, turn: Turn | None = None) -> FlowWork:
        """Lease a page of ready steps for publishing. If a queue's window is full, add the flow to its waiting list.

        Args:
            flow_id: The ID of the flow.
            window: The maximum number of steps per queue, for all flows together. If the steps do not name their
                queues, it is the maximum number of this flow's steps that may be taken but unfinished.
            lease_s: Seconds after which the steps can be taken again, unless they are confirmed or have finished.
            turn: The flow's turn, if `release` has returned one.
        """
        args = (window, round(lease_s * 1000), *((turn.queue, turn.steps) if turn else ()))
        reply = await self._run("advance a flow", outbox.TAKE, flow_id, *args)
        found, has_more, outcome, in_flight, runs = reply
        steps = tuple(ReadyStep(number, Raw(task), bool(again), *rest) for number, task, again, *rest in found)
        handlers = tuple(HandlerRun(name.decode(), Raw(task), why, bool(again)) for name, task, why, again in runs)
        state, page = (_decode_state(flow_id, outcome[0]), _decode_page(outcome[1])) if outcome else (None, None)
        return FlowWork(steps, bool(has_more), bool(outcome), in_flight, handlers, state, page)

    async def release(self, queue: str, sequence: int, window: int, lease_s: float, limit: int) -> list[Turn]:
        """Record that the steps up to `sequence` have left a queue, and share the free slots among waiting flows.

        Return up to `limit` turns to pass to `take`. A flow whose turn is not used is due after `lease_s` seconds.
        """
        args = [queue, sequence, window, round(lease_s * 1000), limit]
        steps, *flow_ids = await self.transport.run("release a flow window", outbox.RELEASE, [], args, durable=False)
        return [Turn(each.decode(errors="replace"), queue, steps) for each in flow_ids]

    async def defer(self, flow_id: str, number: int, copy: bytes, delay_s: float, window: int) -> bool:
        """Try to delay a step in the store. If this returns `False`, publish the step to a delay queue instead.

        Steps return from a delay queue regardless of the window. The store therefore keeps a step if flows are waiting
        for the window, or if `window` steps are already delayed. `take` returns `copy` after `delay_s` seconds.
        """
        task = decode(copy, TaskMessage)
        version = (task.generation << 32) + task.hops
        return bool(
            await self._run("defer a step", outbox.DEFER, flow_id, number, copy, version, ttl_ms(delay_s), window)
        )

    async def confirm(self, flow_id: str, numbers: Sequence[int]) -> None:
        """Record that steps leased by `take` have been published."""
        await self._run("confirm the steps of a flow", outbox.CONFIRM, flow_id, *numbers)

    async def confirm_handlers(self, flow_id: str, names: Sequence[str]) -> None:
        """Record that handler runs leased by `take` have been published."""
        await self._run("confirm the error handlers of a flow", outbox.CONFIRM_HANDLERS, flow_id, *names)

    async def close(self, flow_id: str, ttl_s: float, generation: int | None = None, failed_ttl_s: float = 0) -> None:
        """Set a finished flow to expire. Call this once the flow's result has been recorded.

        Args:
            flow_id: The ID of the flow.
            ttl_s: How long to keep the flow, in seconds.
            generation: The generation that has finished. If the flow has since been resumed or has fired a handler, it
                stays open. With `None`, the flow is always closed, and cannot be resumed.
            failed_ttl_s: The minimum time to keep a flow that can be resumed, in seconds.
        """
        args = (round(ttl_s * 1000), "" if generation is None else generation, round(failed_ttl_s * 1000))
        await self._run("close a flow", _CLOSE, flow_id, *args)

    async def resume(self, flow_id: str, step: int = START, generation: int = 0) -> Resumption:
        """Resume a failed flow by restarting its halted steps, and delete the flow's result.

        For the replay of a dead letter, pass the step's number and the generation of the replay.

        Raises:
            StoreFull: Flows have reached their share of the memory.
        """
        return (await self._run("resume a flow", _RESUME, flow_id, step, generation, _RESUMED_TTL_MS)).decode()

    async def edit(self, flow_id: str, step: int, generation: int, task: bytes) -> None:
        """Replace the message of a step that failed in `generation`, unless the step cannot or need not run again."""
        await self._run("edit a step", _EDIT, flow_id, step, generation, task)

    async def resumed(self) -> list[ResumedStep]:
        """Return a page of the failed steps that `resume` has restarted, oldest first."""
        found = await self._run("list the resumed steps", _LIST_RESUMED, "resumed", durable=False)
        return [ResumedStep(step.decode(), generation, age_ms / 1000) for step, generation, age_ms in found]

    async def forget_resumed(self, step: ResumedStep) -> None:
        """Remove a step from the list that `resumed` returns."""
        await self.transport.command("forget a resumed step", "ZREM", _RESUMED, f"{step.generation}:{step.task_id}")

    async def generation(self, flow_id: str, number: int) -> int:
        """Return the current generation of a step, or of the flow for `START`."""
        return int(await self._run("read a generation", _GENERATION, flow_id, number, durable=False))

    async def due(self, limit: int, lease_s: float = 0.0) -> list[str]:
        """Return the IDs of up to `limit` flows that may have pending work for `take`, most overdue first.

        The returned flows are not due again for `lease_s` seconds unless `take` succeeds. This prevents flows that
        fail repeatedly from starving the others.
        """
        found = await self._run("find due flows", _DUE, "due", limit, round(lease_s * 1000), durable=False)
        return [each.decode(errors="replace") for each in found]

    async def unclosed(self) -> AsyncGenerator[str]:
        """Yield the ID of each flow that has not been closed, possibly more than once."""
        cursor = b"0"
        while True:
            cursor, found = await self._run("list the flows", _UNCLOSED, "due", cursor, durable=False)
            for each in found[::2]:
                yield each.decode(errors="replace")
            if int(cursor) == 0:
                return

    async def largest(self, limit: int) -> dict[str, int]:
        """Return the IDs and sizes in bytes of up to `limit` flows that have not been closed, largest first."""
        found, last = dict[str, int](), -1
        while len(found) < limit and (page := await self._run("list the flows", _SIZES, "due", last, durable=False)):
            for entry, size in zip(page[-2::-2], page[::-2], strict=True):
                if entry.startswith(_LEDGER_PREFIX):  # The ledger also lists schedules.
                    found.setdefault(entry.removeprefix(_LEDGER_PREFIX).decode(errors="replace"), int(size))
            last -= PAGE
        return dict(list(found.items())[:limit])

    async def reopen(self, flow_id: str, loss: str) -> None:
        """Make `take` return a restored flow's unfinished steps again, because the broker may no longer have them.

        Only the first call for each `loss` has an effect.
        """
        await self._run("resume a restored flow", _REOPEN, flow_id, loss)

    async def state(self, flow_id: str) -> FlowState | None:
        """Return the progress of a flow, or `None` if the flow does not exist."""
        return _decode_state(flow_id, await self._run("read a flow", _STATE, flow_id))

    async def results(self, flow_id: str, node: int, start: int) -> ResultPage | None:
        """Return a step's result, or a page of a gather's results starting at position `start`.

        A replaced step that has no slot has the results of the flow that it returned. Return `None` if the node has not
        finished.
        """
        return _decode_page(await self._run("read the results of a flow", _RESULTS, flow_id, node, start))

    async def steps(self, flow_id: str, start: int) -> list[StepStatus]:
        """Return one page of step statuses, starting at step number `start`."""
        found = await self._run("read the steps of a flow", _STEPS, flow_id, start, durable=False)
        return [
            StepStatus(f"{flow_id}.{number}", name.decode(), state.decode(), f"{flow_id}.{parent}" if parent else None)
            for number, name, state, parent in found
        ]


def _decode_state(flow_id: str, reply: Any) -> FlowState | None:
    head, steps, unused, finished, end, generation, has_failed, is_closed = reply
    if head is None:
        return None
    try:
        counts = int(steps) - int(unused or 0), int(finished or 0), None if end is None else int(end)
        return FlowState(decode(head, FlowHead), *counts, bool(has_failed), bool(is_closed), int(generation or 0))
    except (TypeError, ValueError) as error:
        raise WireError(f"the state of flow {flow_id} cannot be read: {error}") from error


def _decode_page(found: Any) -> ResultPage | None:
    if not found:
        return None
    bodies, total, returns_errors, is_gather = found
    items = [each if isinstance(each, int) else decode(each, TaskResult) for each in bodies]
    return ResultPage(items, total, bool(returns_errors), bool(is_gather))


def _encode_nodes(nodes: Sequence[FlowNode]) -> bytes:
    return msgspec.json.encode(
        [(encode(msgspec.structs.replace(node, task=_NO_TASK)).decode(), bytes(node.task).decode()) for node in nodes]
    )
