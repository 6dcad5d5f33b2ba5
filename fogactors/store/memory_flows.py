"""The flows of the store in memory. `flows.py` describes the rules.

The journal holds the changes of each flow in their order. A restart applies them again.
"""

from __future__ import annotations

import heapq
import math
import time
from collections.abc import Awaitable, Callable, Sequence
from typing import Final

import msgspec
from msgspec import Raw, Struct
from msgspec.structs import replace

from fogactors.journal import Journal
from fogactors.messages import TaskResult
from fogactors.store.flows import (
    END,
    PAGE,
    PAGE_BYTES,
    START,
    FlowHead,
    FlowState,
    Node,
    ReadyStep,
    ResultPage,
    StepState,
    StepStatus,
    Taken,
    node_of,
)
from fogactors.wire.codec import decode, encode

_KIND: Final = "flow"
_NOTHING: Final = Raw(b"null")


class _Added(Struct, tag="added"):
    head: FlowHead
    nodes: Sequence[Node]
    lease_s: float


class _Ended(Struct, tag="ended"):
    number: int
    has_succeeded: bool
    result: Raw


class _Confirmed(Struct, tag="confirmed"):
    numbers: Sequence[int]


class _Abandoned(Struct, tag="abandoned"):
    pass


class _Closed(Struct, tag="closed"):
    expires: float
    """Unix time."""


_Change = _Added | _Ended | _Confirmed | _Abandoned | _Closed


class _Flow:
    """One flow.

    Attributes:
        changes: how many were applied.
        lease_ends: when the submitter must have added more nodes.
        slots: the node that has filled each slot.
        open: the slots that each gather waits for.
        followers: the steps that wait for each node.
        ready: a heap of steps. Those that have ended or are confirmed are skipped.
        taken: the unconfirmed steps, with the end of their lease.
        confirmed: the published steps that have not ended.
        repeats: the steps that were ready at a restart. The journal does not say whether they were taken.
    """

    def __init__(self, head: FlowHead) -> None:
        self.head = head
        self.changes = 0
        self.steps = 0
        self.lease_ends = math.inf
        self.nodes: dict[int, Node] = {}
        self.results: dict[int, bytes] = {}
        self.succeeded = {START}
        self.slots: dict[str, int] = {}
        self.open: dict[int, set[str]] = {}
        self.followers: dict[int, list[int]] = {}
        self.ready: list[int] = []
        self.taken: dict[int, float] = {}
        self.confirmed: set[int] = set()
        self.repeats: set[int] = set()

    def add(self, node: Node) -> None:
        if node.slot == END:
            self.lease_ends = math.inf
        if node.number in self.nodes:
            return
        self.nodes[node.number] = node
        if node.slot and node.slot not in self.slots:
            self.open.setdefault(_gather_of(node.slot), set()).add(node.slot)
        if node.number < START:
            self._join(node.number)
            return
        self.steps = node.number
        if node.after in self.succeeded:
            heapq.heappush(self.ready, node.number)
        else:
            self.followers.setdefault(node.after, []).append(node.number)

    def end(self, number: int, has_succeeded: bool, result: bytes) -> None:
        self.results[number] = result
        if number == START:
            self.fill(END, START)
            return
        node = self.nodes[number] = replace(self.nodes[number], task=_NOTHING)
        self.taken.pop(number, None)
        self.confirmed.discard(number)
        if has_succeeded:
            self._succeed(node)
        else:
            self.fill(node.error_slot, number)

    def fill(self, slot: str, number: int) -> None:
        if slot not in self.slots:
            self.slots[slot] = number
            gather = _gather_of(slot)
            self.open.get(gather, set()).discard(slot)
            self._join(gather)

    def _join(self, gather: int) -> None:
        if gather in self.nodes and not self.open.get(gather):
            self._succeed(self.nodes[gather])

    def _succeed(self, node: Node) -> None:
        self.succeeded.add(node.number)
        for follower in self.followers.pop(node.number, ()):
            heapq.heappush(self.ready, follower)
        if node.slot:
            self.fill(node.slot, node.number)

    @property
    def in_flight(self) -> int:
        return len(self.taken) + len(self.confirmed)

    def take(self, window: int, now: float, lease_s: float) -> Taken:
        overdue = sorted((number for number, until in self.taken.items() if until <= now), reverse=True)
        steps, size = list[ReadyStep](), 0
        while overdue or (self.ready and self.in_flight < window):
            if len(steps) == PAGE or size >= PAGE_BYTES:
                return Taken(tuple(steps), has_more=True, in_flight=self.in_flight)
            number = overdue.pop() if overdue else heapq.heappop(self.ready)
            if number not in self.results and number not in self.confirmed:
                steps.append(ReadyStep(number, self.nodes[number].task, number in self.taken or number in self.repeats))
                size += len(steps[-1].task)
                self.taken[number] = now + lease_s
        return Taken(tuple(steps), in_flight=self.in_flight)

    def state_of(self, number: int) -> StepState:
        if number in self.results:
            return decode(self.results[number], TaskResult).state
        if number in self.taken or number in self.confirmed:
            return "submitted"
        return "cancelled" if END in self.slots else "pending"


def _gather_of(slot: str) -> int:
    return int(slot.partition(":")[0])


class FlowTable:
    """The flows that all clients share.

    Attributes:
        due: the flows that are not closed, with the time at which `take` may have work.
    """

    def __init__(self, clock: Callable[[], float]) -> None:
        self.clock = clock
        self.due: dict[str, float] = {}
        self._flows: dict[str, _Flow] = {}
        self._closed: list[tuple[float, str]] = []
        self._journal: Journal | None = None

    def keep(self, journal: Journal) -> None:
        """Restore the flows of the last process, and save all changes from now on."""
        for key, (_, change) in sorted(journal.entries.pop(_KIND, {}).items()):
            self.apply(key.rpartition(" ")[0], msgspec.json.decode(change, type=_Change))
        for flow_id in self.due:
            self._flows[flow_id].repeats = set(self._flows[flow_id].ready)
        self._journal = journal

    def get(self, flow_id: str) -> _Flow | None:
        self.sweep()
        return self._flows.get(flow_id)

    def sweep(self) -> None:
        """Delete the flows that have expired."""
        while self._closed and self._closed[0][0] <= self.clock():
            flow = self._flows.pop(heapq.heappop(self._closed)[1])
            if self._journal is not None:
                for number in range(flow.changes):
                    self._journal.drop(_KIND, _key(flow.head.id, number))

    def on_recorded(self, result: TaskResult) -> None:
        """End the step or the flow whose result was just stored, if it is one."""
        found = node_of(result.task_id)
        if found is None or (flow := self.get(found[0])) is None:
            return
        flow_id, number = found
        if number <= flow.steps and number not in flow.results:
            self.apply(flow_id, _Ended(number, result.state == "succeeded", Raw(encode(result))))

    def apply(self, flow_id: str, change: _Change) -> None:
        """Change a flow, and save the change."""
        now = self.clock()
        if isinstance(change, _Added) and flow_id not in self._flows:
            self._flows[flow_id], self.due[flow_id] = _Flow(change.head), now
        flow = self._flows[flow_id]
        match change:
            case _Added(_, nodes, lease_s):
                flow.lease_ends = now + lease_s
                for node in nodes:
                    flow.add(node)
            case _Ended(number, has_succeeded, result):
                flow.end(number, has_succeeded, bytes(result))
            case _Confirmed(numbers):
                for number in numbers:
                    flow.taken.pop(number, None)
                flow.confirmed.update(numbers)
            case _Abandoned():
                flow.fill(END, START)
            case _Closed(expires):
                del self.due[flow_id]
                flow.taken.clear()
                heapq.heappush(self._closed, (now + expires - time.time(), flow_id))
        if flow_id in self.due and not isinstance(change, _Confirmed):
            self.due[flow_id] = min(now, self.due[flow_id])
        if self._journal is not None:
            self._journal.put(_KIND, _key(flow_id, flow.changes), msgspec.json.encode(change))
        flow.changes += 1


def _key(flow_id: str, change: int) -> str:
    return f"{flow_id} {change:010}"


class MemoryFlows:
    """One client's access to the `FlowTable`. Implements `FlowStore`, which describes the methods.

    Args:
        table: the flows.
        reach: raises while the store is unavailable.
        saved: waits until all changes are in the journal.
    """

    def __init__(
        self, table: FlowTable, reach: Callable[..., Awaitable[object]], saved: Callable[[], Awaitable[None]]
    ) -> None:
        self._table = table
        self._reach = reach
        self._saved = saved

    async def _get(self, flow_id: str, *, storing: bool = False) -> _Flow | None:
        await self._reach(storing=storing)
        return self._table.get(flow_id)

    async def add(self, head: FlowHead, nodes: Sequence[Node], lease_s: float) -> bool:
        flow = await self._get(head.id, storing=True)
        has_ended = nodes[0].number != 1 if flow is None else END in flow.slots
        if not has_ended:
            self._table.apply(head.id, _Added(head, nodes, lease_s))
            await self._saved()
        return not has_ended

    async def take(self, flow_id: str, window: int, lease_s: float) -> Taken:
        flow = await self._get(flow_id, storing=True)
        due, now = self._table.due, self._table.clock()
        if flow is None or flow_id not in due:
            return Taken()
        if flow.lease_ends <= now and END not in flow.slots:
            self._table.apply(flow_id, _Abandoned())
        if END in flow.slots:
            due[flow_id] = now + lease_s
            return Taken(has_ended=True)
        taken = flow.take(window, now, lease_s)
        due[flow_id] = now if taken.has_more else min([flow.lease_ends, *flow.taken.values()])
        return taken

    async def confirm(self, flow_id: str, numbers: Sequence[int]) -> None:
        if (flow := await self._get(flow_id, storing=True)) is not None:
            self._table.apply(flow_id, _Confirmed([number for number in numbers if number in flow.taken]))

    async def close(self, flow_id: str, ttl_s: float) -> None:
        await self._reach()
        if flow_id in self._table.due:
            self._table.apply(flow_id, _Closed(time.time() + ttl_s))

    async def due(self, limit: int) -> list[str]:
        await self._reach()
        self._table.sweep()
        due, now = self._table.due, self._table.clock()
        return heapq.nsmallest(limit, (flow_id for flow_id, at in due.items() if at <= now), key=due.__getitem__)

    async def state(self, flow_id: str) -> FlowState | None:
        if (flow := await self._get(flow_id)) is None:
            return None
        return FlowState(flow.head, flow.steps, len(flow.results) - (START in flow.results), flow.slots.get(END))

    async def results(self, flow_id: str, node: int, start: int) -> ResultPage | None:
        flow = await self._get(flow_id)
        if flow is None or node not in (flow.succeeded if node < START else flow.results):
            return None
        if node >= START:
            return ResultPage([decode(flow.results[node], TaskResult)])
        gather, items, size = flow.nodes[node], list[TaskResult | int](), 0
        while start + len(items) < gather.members and len(items) < PAGE and size < PAGE_BYTES:
            member = flow.slots[f"{node}:{start + len(items)}"]
            body = flow.results.get(member, b"")
            items.append(decode(body, TaskResult) if body else member)
            size += len(body)
        return ResultPage(items, gather.members, gather.returns_errors)

    async def steps(self, flow_id: str, start: int) -> list[StepStatus]:
        if (flow := await self._get(flow_id)) is None:
            return []
        numbers = range(start, min(start + PAGE, flow.steps + 1))
        return [StepStatus(f"{flow_id}.{each}", flow.nodes[each].name, flow.state_of(each)) for each in numbers]
