"""Corrupt entries and hostile arguments cause bounded work and clear errors, and affect nothing else.

For a longer search with new examples, set `FOGACTORS_TEST_EXAMPLES=500` and pass `--timeout 0`.
"""

from __future__ import annotations

import asyncio
import inspect
from contextlib import suppress
from operator import attrgetter

import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec import Raw

from fogactors.embedded.store.keyspace import Keyspace
from fogactors.embedded.store.registry import local_store
from fogactors.errors import FogError
from fogactors.features.actors.inspection import ActorInspection
from fogactors.features.actors.store import ActorStore, Batch, HostStep, TurnReport
from fogactors.features.deadletters.store import DeadLetterEntry, DeadLetterIndex
from fogactors.features.flows.model import END, FlowHead, FlowNode
from fogactors.features.flows.store import FlowStore
from fogactors.features.limits.backlogs import count_waiting, limit_backlogs
from fogactors.features.schedules.store import ScheduleStore
from fogactors.features.steps.store import StepStore
from fogactors.store import Store
from fogactors.store.budget import Backpressure
from fogactors.wire.messages import TaskResult
from tests.features.limits import holder as limits
from tests.features.schedules.test_store import stored
from tests.store.test_equivalence import AT, FEATURES, add_features, call, item, name, one, search

MAX_COMMANDS = 20_000
"""The number of commands above which a script counts as unbounded. These stores hold only a few entries."""

JUNK = one(
    *(b"", b"x", b"\xff", b"0", b"-1", b"1.5", b"1e999", b"nan", b"%d" % 2**53, b"%d" % (2**63 - 1)),
    *(b"{}", b"[]", b"null", b'"x"', b'["a",1,9007199254740992,[]]', b'["a",1,0,[[1]]]', b'{"generation":{}}'),
    *(b"s/A", b"s/B/x", b"t/A/a", b"s/A/\xff", b"x\ny", b's/A/a\n"\n1', b"paused x", b"sender a", b"worker v", b"a b"),
)
SCORES = one(0, -1, 1.5, 2**53, "inf", "-inf")
BATCHES = st.builds(Batch, name, one(0, 1, 2**53), one(0, 10**5, 2**53), st.lists(item, max_size=2))
HOSTILE = [
    call(
        "actors.post_queued", one("s"), st.builds(Batch, name, one(0, 1, 2**53), one(0, 10**5, 2**53), st.lists(item))
    ),
    call("actors.post", st.builds(Batch, name, one(0, 1, 2**53), one(0, 2**53), st.lists(item, max_size=2))),
]
FAULTS = [
    call("advance", one(1, 35, 700)),
    call("overwrite", st.integers(0, 99), st.integers(0, 99), JUNK, SCORES),
    call("insert", st.integers(0, 99), JUNK, SCORES),
    call("retype", st.integers(0, 99)),
]


class Target(Keyspace):
    """A keyspace that a test can corrupt. The methods take positions, which select among the existing keys."""

    def __init__(self) -> None:
        self.now, self.commands = 0.0, 0
        super().__init__(lambda: self.now)

    def execute(self, *command):
        self.commands = 0
        return super().execute(*command)

    def _dispatch(self, name, args):
        self.commands += 1
        assert self.commands < MAX_COMMANDS, f"a script keeps calling {name} {args}"
        return super()._dispatch(name, args)

    def advance(self, seconds: float) -> None:
        self.now += seconds

    def overwrite(self, position: int, field: int, junk: bytes, score: float) -> None:
        key, kind = self._pick(position)
        if kind in (b"hash", b"zset"):
            fields = sorted(self.database.get(key).fields)
            field = fields[field % len(fields)]
            self.execute(*(("HSET", key, field, junk) if kind == b"hash" else ("ZADD", key, score, field)))
        elif kind == b"string":
            self.execute("SET", key, junk, "KEEPTTL")

    def insert(self, position: int, junk: bytes, score: float) -> None:
        key, kind = self._pick(position)
        commands = {b"hash": ("HSET", junk), b"zset": ("ZADD", score), b"list": ("RPUSH",), b"set": ("SADD",)}
        if kind in commands:
            self.execute(commands[kind][0], key, *commands[kind][1:], junk)

    def retype(self, position: int) -> None:
        key, kind = self._pick(position)
        self.execute("DEL", key)
        self.execute("SADD" if kind == b"string" else "SET", key, "x")

    def _pick(self, position: int) -> tuple[bytes, bytes]:
        keys = sorted(self.execute("KEYS", "*")) or [b"none"]
        return (key := keys[position % len(keys)]), self.execute("TYPE", key)


async def perform(store: Store, target: Target, calls) -> None:
    add_features(store)
    for method, args, kwargs in calls:
        method = method.removeprefix("transport.")
        with suppress(FogError, Backpressure):
            returned = attrgetter(method)(target if hasattr(target, method) else store)(*args, **kwargs)
            if inspect.isasyncgen(returned):
                _ = [each async for each in returned]
            elif inspect.isawaitable(returned):
                await returned


async def check_other_work(store: Store) -> None:
    """Use each feature with names that the random operations do not use."""
    await store.damage.scrub()
    await store.budget.trim()
    usage = await store.budget.usage()
    assert sum(usage.kinds.values()) <= usage.limit
    await store.loss.mark()

    def result(task_id: str, state: str = "succeeded") -> TaskResult:
        return TaskResult(task_id=task_id, name="n", state=state, value=Raw(b"1"), finished=AT)

    assert await store.record(result("new-1"), can_wait=True) == "recorded"
    assert await store.record_new([result("new-2")]) == []
    assert (await store.cancel(result("new-3", "cancelled"))).state == "cancelled"
    assert "new-3" in await store.cancelled()
    assert (await store.claim("new", "new-4", ttl_s=60)).task_id == "new-4"
    assert await StepStore(store).put("new-5", "step", "1", 60) == "1"

    head = FlowHead(id="new.flow", name="flow", created=AT, correlation_id="c")
    await FlowStore(store).add(head, [FlowNode(number=1, queue="q", slot=END)], 60)
    assert len((await FlowStore(store).take(head.id, 10, 60)).steps) == 1
    await FlowStore(store).due(10, 1)
    await store.record(result("new.flow.1"))

    holder = limits.Holder(store)
    with suppress(FogError):  # This request may find the corrupt data, and remove it.
        await holder.add(limits.entry("new-7"))
        await holder.claim(0)
    assert await holder.claim(entries=[limits.entry("new-7")]) == ["new-7"]
    await limit_backlogs(store)
    await count_waiting(store, ["work.shop"])
    assert await ScheduleStore(store).swap("s/new", "", stored("s/new", "a", 60))
    assert "s/new" in await ScheduleStore(store).ids("", 100)
    await store.history.append(b"chunk")
    await store.heartbeats()
    entry = DeadLetterEntry(id="new-6", offset=9, reason="failed", first=AT, last=AT)
    assert await DeadLetterIndex(store).apply(await DeadLetterIndex(store).position(), [entry], 10)
    assert await DeadLetterIndex(store).get("new-6") == entry

    assert (await ActorStore(store).post(Batch("new", 1, 0, [("s/A/new", "{}", "")]))).status == "stored"
    stepped = await ActorStore(store).step(HostStep("s", "new", 0, 1, [], ["s/A", "s/B"], 100, 1))
    addresses = [claim.address.decode() for claim in stepped.claims]
    assert "s/A/new" in addresses
    assert all(each.startswith(("s/A/", "s/B/")) for each in addresses)
    await ActorStore(store).step(
        HostStep("s", "new", 1, 2, [TurnReport("s/A/new", 1, record="[1,{}]", is_released=True)], [], 0, 0)
    )
    await ActorInspection(store).summary()


@pytest.mark.slow
@pytest.mark.expensive
@pytest.mark.parametrize("index", range(len(FEATURES)), ids=lambda index: f"{index}-{FEATURES[index][0][0]}")
def test_corruption_affects_only_the_corrupt_entry(index):
    feature = FEATURES[index] + HOSTILE * FEATURES[index][0][0].startswith("actors.")
    operations, faults = (st.one_of([strategy for _, strategy in each]) for each in (feature, FAULTS))

    @search
    @given(st.lists(operations, min_size=10, max_size=20), st.lists(operations | faults, min_size=20, max_size=30))
    def run(before, after):
        async def main() -> None:
            store = local_store(target := Target())
            await perform(store, target, before + after)
            await check_other_work(store)

        asyncio.run(main())

    run()
