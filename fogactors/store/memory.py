"""The store in memory, for tests and for programs that run in one process.

Several `MemoryStore` of one `Keyspace` see each other like several clients of one Redis. Use them from one event
loop at a time; only a beat writer may be used from another thread.
"""

# The clients work on the store's private state, so that users see only its switches.
# pyright: reportPrivateUsage=false

from __future__ import annotations

import copy
import heapq
import threading
import time
from collections.abc import AsyncGenerator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager
from dataclasses import replace
from datetime import datetime
from typing import Any, Generic, Literal, Protocol, TypeVar

import anyio
import msgspec
from anyio.lowlevel import checkpoint
from anyio.streams.memory import MemoryObjectReceiveStream, MemoryObjectSendStream
from msgspec import structs

from fogactors.errors import LeaseLost, StoreUnavailable
from fogactors.journal import Journal
from fogactors.messages import DeadLetterUpdate, Heartbeat, TaskResult
from fogactors.store.clock import Clock
from fogactors.store.dlq import BATCH, LetterIndex, ParkedLetter
from fogactors.store.flows import FlowStore
from fogactors.store.history import HistoryLog, MemoryHistory
from fogactors.store.limits import LimitState, MemoryLimits
from fogactors.store.memory_flows import FlowTable, MemoryFlows
from fogactors.store.schedules import MemorySchedules, ScheduleTable
from fogactors.store.steps import MemorySteps
from fogactors.store.types import (
    CANCEL_KEEP_S,
    CLUSTER_MEMBERS,
    RESULT_TTL_S,
    AttemptStart,
    BeatWriter,
    Claim,
    Lease,
    Notices,
    Recorded,
    done_channel,
)
from fogactors.wire.codec import decode, encode

NOTICES_BUFFERED = 10_000
"""Unread notices per listener. Later ones are dropped, as Redis drops a client that does not read."""

T = TypeVar("T")


class _Expiring(Generic[T]):
    """A dict whose entries expire. The next write removes expired ones, so it needs no timer."""

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self._entries: dict[str, tuple[float, T]] = {}
        self.on_change: Callable[[str, T | None, float], None] | None = None
        """Called with the key, the value (`None`: it is gone) and the expiry time."""
        # A renewal leaves the old expiry time in the heap: a few stale pairs are cheaper than a search.
        self._due: list[tuple[float, str]] = []

    def __len__(self) -> int:
        """Return the number of entries in memory, including expired ones."""
        return len(self._entries)

    def get(self, key: str) -> T | None:
        entry = self._entries.get(key)
        return entry[1] if entry is not None and entry[0] > self._clock() else None

    def put(self, key: str, value: T, ttl_s: float) -> None:
        now = self._clock()
        while self._due and self._due[0][0] <= now:
            _, stale = heapq.heappop(self._due)
            if stale in self._entries and self._entries[stale][0] <= now:
                self.discard(stale)
        self._put_until(key, value, now + ttl_s)

    def expire_with(self, key: str, other: _Expiring[Any], other_key: str) -> None:
        """Give an entry the expiry time of another dict's entry, if both exist."""
        mine, its = self._entries.get(key), other._entries.get(other_key)
        if mine is not None and its is not None:
            self._put_until(key, mine[1], its[0])

    def _put_until(self, key: str, value: T, due: float) -> None:
        self._entries[key] = (due, value)
        heapq.heappush(self._due, (due, key))
        if len(self._due) > 4 * len(self._entries) + 1000:  # stale pairs of a long time to live would pile up
            self._due = sorted((at, each) for each, (at, _) in self._entries.items())
        self.changed(key)

    def changed(self, key: str) -> None:
        """Tell `on_change` of an entry whose value was changed."""
        if self.on_change is not None and (entry := self._entries.get(key)) is not None:
            self.on_change(key, entry[1], entry[0])

    def discard(self, key: str) -> None:
        if self._entries.pop(key, None) is not None and self.on_change is not None:
            self.on_change(key, None, 0.0)

    def clear(self) -> None:
        for key in list(self._entries):
            self.discard(key)
        self._due.clear()

    def values(self) -> list[T]:
        return [value for _, value, _ in self.items()]

    def items(self) -> list[tuple[str, T, float]]:
        """Return each key and value with the seconds that they have left."""
        now = self._clock()
        return [(key, value, due - now) for key, (due, value) in self._entries.items() if due > now]


class Keyspace:
    """The state that clients share, with the failures of a Redis as switches.

    Args:
        clock: returns seconds, never going backwards. The default is monotonic, because a change of the machine's clock
            must not end a lease.

    Attributes:
        away: every method of every client raises `StoreUnavailable`. The state is kept.
        full: writes that need memory raise `StoreUnavailable`, as on a Redis that has reached `maxmemory`. Reading,
            renewing, releasing and notifying work.
        drop_notices: notices are lost without an error, as for a listener that is reconnecting.
        relay: also gets each notice, with its channel: for listeners in other processes.
        notices_lost: the number of notices lost by the switch or because a listener did not read.
        flows: the flows.
        letters: the index of the dead letters.
        schedules: the schedules of all services.
        skipped_s: returns the seconds that a test has skipped. They count for rates and idempotency keys.
        skip: gets the seconds that a task must wait for its rate, and returns whether a test has skipped them.
    """

    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:
        self._clock = clock
        self.away = False
        self.full = False
        self.drop_notices = False
        self.relay: Callable[[str, str], None] | None = None
        self.notices_lost = 0
        self.flows = FlowTable(clock)
        self.letters = LetterTable()
        self.schedules = ScheduleTable()
        self.skipped_s: Callable[[], float] = lambda: 0.0
        self.skip: Callable[[float], bool] = lambda _: False
        self._epoch = time.time() - clock()
        self._history = HistoryLog()
        self._results: _Expiring[bytes] = _Expiring(clock)
        """Encoded, which takes a third of the memory."""
        self._cancelled: _Expiring[tuple[str, int]] = _Expiring(clock)
        self._claims: _Expiring[Claim] = _Expiring(lambda: clock() + self.skipped_s())
        self._attempts: _Expiring[tuple[AttemptStart, set[str]]] = _Expiring(clock)
        self._limits: _Expiring[LimitState] = _Expiring(clock)
        self._tickets: _Expiring[list[str]] = _Expiring(clock)  # not saved, because waiting tasks ask again
        self._steps: _Expiring[dict[str, str]] = _Expiring(clock)
        self._leases: _Expiring[Lease] = _Expiring(clock)
        self._tokens: dict[str, int] = {}  # not in the leases, because tokens must keep growing when a lease expires
        self._groups: dict[str, set[str]] = {}
        self._watch: tuple[int, float] | None = None  # the master lease that watches heartbeats, and since when
        self._listeners: dict[str, list[MemoryObjectSendStream[str]]] = {}
        self._beats: _Expiring[Heartbeat] = _Expiring(clock)
        self._broker_beats: _Expiring[str] = _Expiring(clock)
        self._journal: Journal | None = None
        self._beats_lock = threading.Lock()  # other threads write heartbeats, and nothing else

    def keep(self, journal: Journal) -> None:
        """Take back the results, cancellations, claims and starts of the last process, and save them from now on. The
        index of dead letters is made anew from their stream."""
        ahead_s = time.time() - self._clock()

        def restore(kind: str, entries: _Expiring[Any], made: Any) -> None:
            for key, (expires, value) in journal.entries.pop(kind, {}).items():
                left_s = (expires or 0.0) - ahead_s - self._clock()
                entries.put(key, value if made is bytes else msgspec.json.decode(value, type=made), left_s)

            def save(key: str, value: Any, due: float) -> None:
                if value is None:
                    journal.drop(kind, key)
                else:
                    journal.put(kind, key, value if made is bytes else msgspec.json.encode(value), due + ahead_s)

            entries.on_change = save

        self.flows.keep(journal)
        restore("result", self._results, bytes)
        restore("cancelled", self._cancelled, tuple[str, int])
        restore("limit", self._limits, LimitState)
        restore("steps", self._steps, dict[str, str])
        restore("claim", self._claims, Claim)
        restore("attempt", self._attempts, tuple[AttemptStart, set[str]])
        self.schedules.keep(journal)
        self._history.keep(journal)
        for group, (_, members) in journal.entries.pop("group", {}).items():
            self._groups[group] = msgspec.json.decode(members, type=set[str])
        self._journal = journal

    def _set_group(self, group: str, members: set[str]) -> None:
        self._groups[group] = members
        if self._journal is not None:
            self._journal.put("group", group, msgspec.json.encode(members))

    async def saved(self) -> None:
        """Wait until all changes are saved, if they are. Raises `StoreUnavailable`."""
        if self._journal is not None and (error := await self._journal.saved()):
            raise StoreUnavailable(error)

    def expire_now(
        self,
        what: Literal["results", "leases", "beats", "broker_beats", "claims", "cancelled", "attempts"],
        key: str | None = None,
    ) -> None:
        """Expire one entry, or all.

        Args:
            what: the kind of entry. A result takes its task's attempts with it.
            key: a task id, a lease's name, `<node>/<role>`, a broker node, an idempotency key, or
                `<generation>:<task id>` for `cancelled` and `attempts`; by default all.
        """
        with self._beats_lock:
            entries = self._expiring()[what]
            if what == "results":
                for result in [decode(body, TaskResult) for body in self._results.values()]:
                    if key in (None, result.task_id):
                        self._attempts.discard(f"{result.generation}:{result.task_id}")
            if key is None:
                entries.clear()
            else:
                entries.discard(key)

    def entries(self, what: Literal["results", "claims", "cancelled", "steps"]) -> list[tuple[str, Any, float]]:
        """Return all entries of a kind: key, value, and the seconds that they have left."""
        entries = self._expiring()[what].items()
        return (
            [(key, decode(body, TaskResult), left_s) for key, body, left_s in entries] if what == "results" else entries
        )

    def sizes(self) -> dict[str, int]:
        """Return the number of entries in memory by kind, including expired ones."""
        return {what: len(entries) for what, entries in self._expiring().items()} | {"letters": len(self.letters)}

    def _expiring(self) -> dict[str, _Expiring[Any]]:
        return {
            "results": self._results,
            "leases": self._leases,
            "beats": self._beats,
            "broker_beats": self._broker_beats,
            "claims": self._claims,
            "steps": self._steps,
            "cancelled": self._cancelled,
            "attempts": self._attempts,
        }

    def check(self, *, storing: bool = False) -> None:
        """Raise `StoreUnavailable` if a Redis in this state would not answer, or refuse."""
        if self.away:
            raise StoreUnavailable("the store cannot be reached")
        if storing and self.full:
            raise StoreUnavailable("the store is full and takes no writes")

    def result(self, task_id: str) -> TaskResult | None:
        body = self._results.get(task_id)
        return None if body is None else decode(body, TaskResult)

    def bury(self, worker: str) -> None:
        """Keep the starts of a worker whose process has crashed, even if it tries to release them."""
        for _, starts in self._attempts.values():
            for start in [each for each in starts if each.startswith(f"{worker}:")]:
                starts.remove(start)
                starts.add(f"dead {start}")

    def publish(self, channel: str, payload: str) -> None:
        if self.relay is not None and not self.drop_notices:
            self.relay(channel, payload)
        for listener in self._listeners.get(channel, ()):
            if self.drop_notices:
                self.notices_lost += 1
                continue
            try:
                listener.send_nowait(payload)
            except (anyio.WouldBlock, anyio.BrokenResourceError):
                self.notices_lost += 1

    def beats(self) -> list[Heartbeat]:
        with self._beats_lock:
            beats = [copy.copy(beat) for beat in self._beats.values()]
        return sorted(beats, key=lambda beat: (beat.node, beat.role))

    def broker_beats(self) -> frozenset[str]:
        """Return the RabbitMQ nodes that have a heartbeat."""
        with self._beats_lock:
            return frozenset(self._broker_beats.values())


class MemoryStore:
    """A client of a `Keyspace`. Implements `Store`, which describes the methods.

    Each call lets other tasks run before it acts, so that races between clients of a Redis can happen here, too. After
    that it does not wait, so it is atomic.
    """

    def __init__(self, store: Keyspace, clock: Clock | None = None) -> None:
        self._store = store
        self._clock = clock or Clock(is_shared=True)
        self._closed = False
        self._subscriptions: set[MemoryObjectSendStream[str]] = set()
        self.flows: FlowStore = MemoryFlows(store.flows, self._reach, store.saved)
        self._letters = MemoryLetters(store.letters, self._reach)
        self.schedules = MemorySchedules(store.schedules, self._reach, store.saved)
        self.limits = MemoryLimits(store, self._reach)
        self.steps = MemorySteps(store, self._reach)
        self.history = MemoryHistory(store._history, self._reach)

    async def _reach(self, *, storing: bool = False) -> Keyspace:
        await checkpoint()
        if self._closed:
            raise StoreUnavailable("this client of the store is closed")
        self._store.check(storing=storing)
        return self._store

    async def open(self, timeout: float = 10.0) -> None:
        self._closed = False
        await self._reach()

    async def close(self) -> None:
        self._closed = True
        for sender in self._subscriptions:
            sender.close()

    @property
    def clock(self) -> Clock:
        return self._clock

    async def read_clock(self) -> None:
        await self._reach()

    async def check_writable(self) -> None:
        await self._reach(storing=True)

    # -- results and cancellations

    async def record(self, result: TaskResult, *, ttl_s: float = RESULT_TTL_S) -> Recorded:
        body = encode(result)
        store = await self._reach(storing=True)
        if store._results.get(result.task_id) == body:
            return "recorded"
        known = store.result(result.task_id)
        is_new = known is None or known.generation < result.generation
        if is_new:
            store._results.put(result.task_id, body, ttl_s)
            store.flows.on_recorded(result)
            store.publish(done_channel(result.task_id), result.task_id)
        store._attempts.expire_with(f"{result.generation}:{result.task_id}", store._results, result.task_id)
        await store.saved()
        return "recorded" if is_new else "duplicate"

    async def record_new(self, results: Sequence[TaskResult], *, ttl_s: float = RESULT_TTL_S) -> list[int]:
        store = await self._reach(storing=True)
        others: list[int] = []
        ended: dict[str, list[str]] = {}
        for at, each in enumerate(results):
            if store._results.get(each.task_id) is not None:
                others.append(at)
                continue
            store._results.put(each.task_id, encode(each), ttl_s)
            store.flows.on_recorded(each)
            ended.setdefault(done_channel(each.task_id), []).append(each.task_id)
        for channel, ids in ended.items():
            store.publish(channel, " ".join(ids))
        await store.saved()
        return others

    async def result(self, task_id: str) -> TaskResult | None:
        return (await self._reach()).result(task_id)

    async def cancel(
        self, result: TaskResult, *, ttl_s: float = RESULT_TTL_S, keep_s: float = CANCEL_KEEP_S
    ) -> TaskResult:
        await self.record(result, ttl_s=ttl_s)
        store = self._store
        standing = store.result(result.task_id) or result
        if standing.state == "cancelled" and standing.generation == result.generation:
            cancelled = (result.task_id, result.generation)
            store._cancelled.put(f"{result.generation}:{result.task_id}", cancelled, keep_s)
            await store.saved()
        return standing

    async def cancelled(self) -> dict[str, int]:
        store = await self._reach()
        return dict(
            sorted(store._cancelled.values(), key=lambda each: each[1])
        )  # sorted, so the newest generation wins

    # -- idempotency keys

    async def claim(self, key: str, task_id: str, *, ttl_s: float) -> Claim:
        store = await self._reach(storing=True)
        held = store._claims.get(key)
        if held is None:
            held = Claim(task_id, confirmed=False)
            store._claims.put(key, held, ttl_s)
            await store.saved()
        return held

    async def confirm(self, key: str, task_id: str, *, ttl_s: float) -> None:
        store = await self._reach(storing=True)
        held = store._claims.get(key)
        if held is None or held.task_id == task_id:
            store._claims.put(key, Claim(task_id, confirmed=True), ttl_s)

    # -- attempts

    async def begin(self, start: AttemptStart, *, ttl_s: float) -> int:
        store = await self._reach(storing=True)
        key, mine = f"{start.generation}:{start.task_id}", replace(start, start="")
        begun, starts = store._attempts.get(key) or (None, set[str]())
        if begun is not None and begun.attempt >= mine.attempt:
            same = (begun.attempt, begun.mark) == (mine.attempt, mine.mark)
            if not same or begun.hops > mine.hops:
                return 0
        starts = {*starts, start.start} if begun == mine else {start.start}
        store._attempts.put(key, (mine, starts), ttl_s)
        result = store.result(start.task_id)
        if result is not None and result.generation >= start.generation:
            store._attempts.expire_with(key, store._results, start.task_id)
        await store.saved()
        return len(starts)

    async def release_start(self, start: AttemptStart) -> None:
        store = await self._reach()
        _, starts = store._attempts.get(f"{start.generation}:{start.task_id}") or (None, set[str]())
        starts.discard(start.start)
        store._attempts.changed(f"{start.generation}:{start.task_id}")

    @property
    def letters(self) -> LetterIndex:
        return self._letters

    # -- notices

    async def notify(self, channel: str, payload: str) -> None:
        (await self._reach()).publish(channel, payload)

    @asynccontextmanager
    async def listen(self, channel: str) -> AsyncGenerator[Notices]:
        store = await self._reach()
        sender, receiver = anyio.create_memory_object_stream[str](NOTICES_BUFFERED)
        store._listeners.setdefault(channel, []).append(sender)
        self._subscriptions.add(sender)
        try:
            with sender, receiver:
                yield _Notices(receiver)
        finally:
            self._subscriptions.discard(sender)
            store._listeners[channel].remove(sender)
            if not store._listeners[channel]:
                del store._listeners[channel]

    # -- leases

    async def acquire(self, name: str, owner: str, ttl_s: float) -> Lease | None:
        store = await self._reach(storing=True)
        held = store._leases.get(name)
        if held is not None and held.owner != owner:
            return None
        if held is None:
            store._tokens[name] = store._tokens.get(name, 0) + 1
        lease = Lease(name, owner, store._tokens[name], ttl_s)
        store._leases.put(name, lease, ttl_s)
        return lease

    async def renew(self, lease: Lease) -> None:
        store = await self._reach()
        self._require(lease)
        store._leases.put(lease.name, lease, lease.ttl_s)

    async def release(self, lease: Lease) -> None:
        store = await self._reach()
        held = store._leases.get(lease.name)
        if held is not None and held.token == lease.token:
            store._leases.discard(lease.name)

    async def holder(self, name: str) -> str | None:
        held = (await self._reach())._leases.get(name)
        return held.owner if held is not None else None

    def _require(self, lease: Lease) -> None:
        """Raise `LeaseLost` unless this very lease, by its token, is held."""
        held = self._store._leases.get(lease.name)
        if held is None:
            raise LeaseLost(f"lease {lease.name!r} of {lease.owner!r} has run out")
        if held.token != lease.token:
            raise LeaseLost(f"lease {lease.name!r} of {lease.owner!r} is held by {held.owner!r} now")

    # -- groups and heartbeats

    async def join(self, group: str, member: str) -> None:
        store = await self._reach(storing=True)
        store._set_group(group, store._groups.get(group, set()) | {member})

    async def leave(self, group: str, member: str) -> None:
        store = await self._reach()
        store._set_group(group, store._groups.get(group, set()) - {member})

    async def members(self, group: str) -> frozenset[str]:
        return frozenset((await self._reach())._groups.get(group, ()))

    async def beats(self) -> list[Heartbeat]:
        return (await self._reach()).beats()

    def beat_writer(self) -> BeatWriter:
        return _BeatWriter(self._store)

    async def expire_members(self, lease: Lease, watched_s: float) -> list[str]:
        store = await self._reach()
        self._require(lease)
        now = store._clock()
        if store._watch is None or store._watch[0] != lease.token:
            store._watch = (lease.token, now)
        if now - store._watch[1] < watched_s:
            return []
        members = store._groups.get(CLUSTER_MEMBERS, set())
        dead = members - store.broker_beats()
        members -= dead
        return sorted(dead)


class _Notices:
    """The notices of one subscription, in the order in which they were sent."""

    def __init__(self, stream: MemoryObjectReceiveStream[str]) -> None:
        self._stream = stream

    def __aiter__(self) -> _Notices:
        return self

    async def __anext__(self) -> str:
        try:
            return await self._stream.receive()
        except (anyio.EndOfStream, anyio.ClosedResourceError):
            raise StopAsyncIteration from None


class _BeatWriter:
    """Implements `BeatWriter`."""

    def __init__(self, store: Keyspace) -> None:
        self._store = store
        self._closed = False

    def read_clock(self) -> None:
        self._store.check()

    def write(self, beat: Heartbeat, ttl_s: float) -> None:
        self._check()
        with self._store._beats_lock:
            self._store._beats.put(f"{beat.node}/{beat.role}", copy.copy(beat), ttl_s)

    def broker_beat(self, node: str, ttl_s: float) -> None:
        self._check()
        with self._store._beats_lock:
            self._store._broker_beats.put(node, node, ttl_s)

    def withdraw(self, beat: Heartbeat) -> None:
        self._store.check(storing=True)
        key = f"{beat.node}/{beat.role}"
        with self._store._beats_lock:
            if self._store._beats.get(key) == beat:
                self._store._beats.discard(key)

    def close(self) -> None:
        self._closed = True

    def _check(self) -> None:
        if self._closed:
            raise StoreUnavailable("this beat writer is closed")
        self._store.check(storing=True)


class LetterTable:
    """The index of the dead letters that all clients share. The rules are those of `LetterIndex.apply`.

    As on Redis, a letter's state is in its fate, which is stored separately. A fate may exist without its letter: that
    of a purged letter keeps later copies out.
    """

    def __init__(self) -> None:
        self.position: int | None = None
        self._letters: dict[str, ParkedLetter] = {}
        self._fates: dict[str, DeadLetterUpdate] = {}

    def __len__(self) -> int:
        return len(self._letters)

    def apply(self, after: int | None, records: Sequence[ParkedLetter | DeadLetterUpdate], upto: int) -> int | None:
        if self.position == after:
            for record in records:
                if isinstance(record, ParkedLetter):
                    self._add(record)
                else:
                    self.mark(record)
            self.position = upto
        return self.position

    def _add(self, letter: ParkedLetter) -> None:
        known, fate = self._letters.get(letter.id), self._fates.get(letter.id)
        if fate is not None and fate.state == "purged" and fate.generation >= letter.generation:
            return
        age = (letter.generation, letter.revision)
        if known is not None and (known.generation, known.revision) >= age:
            if (known.generation, known.revision) == age:
                known.offset = letter.offset
            return
        self._letters[letter.id] = structs.replace(letter, state="parked", since=None, by="", replayed_as=None)

    def mark(self, fate: DeadLetterUpdate) -> None:
        letter, before = self._letters.get(fate.id), self._fates.get(fate.id)
        if letter is not None and letter.generation != fate.generation:
            return
        if before is not None and before.generation > fate.generation:
            return
        if before is not None and before.generation == fate.generation and before.state == "purged":
            return  # the stream still holds fates that were written before the purge
        self._fates[fate.id] = copy.copy(fate)
        if fate.state == "purged":
            self._letters.pop(fate.id, None)

    def get(self, id: str) -> ParkedLetter | None:  # noqa: A002
        letter, fate = self._letters.get(id), self._fates.get(id)
        if letter is None:
            return None
        if fate is None or fate.generation != letter.generation:
            return copy.copy(letter)
        return structs.replace(letter, state=fate.state, since=fate.at, by=fate.by, replayed_as=fate.replayed_as)

    def in_order(self) -> list[str]:
        """Return the ids by offset."""
        return sorted(self._letters, key=lambda each: self._letters[each].offset)

    def behind(self, offset: int, id: str, batch: int) -> list[ParkedLetter]:  # noqa: A002
        """Return the first letters behind this one, by offset and then by id."""
        rest = sorted(key for each in self._letters.values() if (key := (each.offset, each.id)) > (offset, id))
        return [letter for _, each in rest[:batch] if (letter := self.get(each)) is not None]

    def sweep(self, before: datetime) -> int:
        old = [letter.id for letter in self._letters.values() if letter.last < before]
        for each in old:
            del self._letters[each]
            self._fates.pop(each, None)
        for fate in list(self._fates.values()):
            if fate.at < before and fate.id not in self._letters:
                del self._fates[fate.id]
        return len(old)

    def wipe(self) -> None:
        """Delete everything, like a Redis that lost its data."""
        self.position = None
        self._letters.clear()
        self._fates.clear()


class _Reach(Protocol):
    def __call__(self, *, storing: bool = False) -> Awaitable[object]: ...


class MemoryLetters:
    """One client's access to the `LetterTable`. Implements `LetterIndex`."""

    def __init__(self, table: LetterTable, reach: _Reach) -> None:
        self._table = table
        self._reach = reach

    async def position(self) -> int | None:
        await self._reach()
        return self._table.position

    async def apply(
        self, after: int | None, records: Sequence[ParkedLetter | DeadLetterUpdate], upto: int
    ) -> int | None:
        await self._reach(storing=True)
        return self._table.apply(after, records, upto)

    async def mark(self, fate: DeadLetterUpdate) -> None:
        await self._reach(storing=True)
        self._table.mark(fate)

    async def get(self, id: str) -> ParkedLetter | None:  # noqa: A002
        await self._reach()
        return self._table.get(id)

    async def scan(self, batch: int = BATCH) -> AsyncGenerator[list[ParkedLetter]]:
        await self._reach()
        ids = self._table.in_order()
        for start in range(0, len(ids), batch):
            await self._reach()
            found = [self._table.get(each) for each in ids[start : start + batch]]
            yield [letter for letter in found if letter is not None]

    async def sweep(self, before: datetime) -> int:
        await self._reach()
        return self._table.sweep(before)
