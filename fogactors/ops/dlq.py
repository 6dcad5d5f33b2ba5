"""Find, replay, edit, purge and export dead letters, for an operator. Prints nothing.

The stream `dlq.parked` holds the dead letters and what became of them, and an index in Redis their states. Letters are
chosen by the index, and read from the stream, which neither settles nor counts anything.

Letters are handled one by one, and each is marked at once in the stream and in the index. So an interrupted command can
be repeated and continues with the rest. Only a process that is killed between publishing a letter and marking it leaves
a gap: the letter is then published twice, as the same generation of the same task, whose result is recorded once.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import aclosing, suppress
from dataclasses import dataclass, field
from datetime import datetime
from fnmatch import fnmatchcase
from typing import Any, Final, Literal

import anyio
import msgspec
from msgspec.structs import replace

from fogactors.bus.base import PUBLISH_TIMEOUT_S, Bus, Consumer, Delivery, Message
from fogactors.calls import brief
from fogactors.core import Backoff
from fogactors.errors import (
    AccessRefused,
    BusError,
    BusUnavailable,
    DeadLetterMissing,
    FogError,
    QueueFull,
    StoreError,
    Unroutable,
    WireError,
)
from fogactors.messages import DeadLetter, DeadLetterState, DeadLetterUpdate, Reason, TaskMessage
from fogactors.store import Store
from fogactors.store.dlq import DeadLetterEntry
from fogactors.tasks.deadletter import (
    DEAD_LETTER_KEY,
    DEAD_LETTER_TYPE,
    UPDATE_TYPE,
    Replay,
    publish_update,
    replay_of,
    stream_offset,
)
from fogactors.tasks.history import HistoryWriter
from fogactors.tasks.task import TaskDef
from fogactors.wire.codec import MSGPACK, amend, decode, encode
from fogactors.wire.topology import DLQ, DLQ_STREAM, TASKS

# -- choose, by the index


@dataclass(frozen=True, slots=True, kw_only=True)
class Selection:
    """The letters of `ids`, or else those that pass all filters.

    Args:
        reasons: Any of these.
        task: A name, or a pattern such as `shop.*`.
        queue: Likewise.
        text: A part of the id or of the error, in any case.
        older_than_s: Seconds since the letter was given up on.
        newer_than_s: Likewise.
        states: Does not apply to `ids`.
    """

    ids: tuple[str, ...] = ()
    reasons: frozenset[Reason] = frozenset()
    task: str | None = None
    queue: str | None = None
    text: str = ""
    older_than_s: float | None = None
    newer_than_s: float | None = None
    states: frozenset[DeadLetterState] = frozenset({"parked"})
    limit: int | None = None
    page_size: int = 2000
    """Entries per index query. The number of queries determines how long a full listing takes."""

    def matches(self, dead_letter: DeadLetterEntry, now: datetime) -> bool:
        """Return whether the letter passes all filters."""
        age_s = (now - dead_letter.last).total_seconds()
        return (
            dead_letter.state in self.states
            and (not self.reasons or dead_letter.reason in self.reasons)
            and (self.task is None or fnmatchcase(dead_letter.name or "", self.task))
            and (self.queue is None or fnmatchcase(dead_letter.queue or "", self.queue))
            and (not self.text or self.text.lower() in f"{dead_letter.id} {dead_letter.error}".lower())
            and (self.older_than_s is None or age_s > self.older_than_s)
            and (self.newer_than_s is None or age_s < self.newer_than_s)
        )


async def find(store: Store, selection: Selection) -> AsyncGenerator[list[DeadLetterEntry]]:
    """Yield the selected letters that the index has, in batches, in the order of the stream. Raises `StoreUnavailable`.

    Letters that come to the index meanwhile are left out, such as those that were replayed and failed again.
    """
    index, now = store.dlq, store.clock.now()
    if selection.ids:
        known = [await index.get(id_) for id_ in dict.fromkeys(selection.ids)]
        found = [dead_letter for dead_letter in known if dead_letter is not None]
        if found:
            yield sorted(found, key=lambda dead_letter: dead_letter.offset)
        return
    left, end = selection.limit, await index.position()
    if end is None:
        return
    async for batch in index.scan(selection.page_size):
        chosen = [each for each in batch if each.offset <= end and selection.matches(each, now)]
        if left is not None:
            chosen = chosen[:left]
            left -= len(chosen)
        if chosen:
            yield chosen
        if left == 0:
            return


async def missing(store: Store, selection: Selection) -> dict[str, str]:
    """Return the selected ids that the index does not have, each with an error. Raises `StoreUnavailable`."""
    return {id_: _missing_error(id_) for id_ in dict.fromkeys(selection.ids) if await store.dlq.get(id_) is None}


def _missing_error(id_: str) -> str:
    return f"there is no dead letter {id_!r}; `fogactors dlq list --state all` shows them"


# -- read the stream

PREFETCH: Final = 32
"""Letters that are read ahead; each may have a megabyte."""
NEAR: Final = 256
"""Letters to skip by reading: opening the stream behind them costs several round trips."""
CLOSE_S: Final = 3.0


@dataclass(frozen=True, slots=True)
class HistoryEntry:
    """A line of a letter's history: it was `parked`, `edited`, `replayed` or `purged`. For `edited`, `at` is when the
    letter was given up on, because letters do not store the time of an edit."""

    at: datetime
    what: str
    generation: int
    detail: str


class _Id(msgspec.Struct):
    """The part of a record that says which letter it is about: decoding only this is faster."""

    id: str = ""


class StreamReader:
    """Reads letters at chosen offsets of the stream. Letters in the order of the stream need one consumer; each step
    back needs another."""

    def __init__(self, bus: Bus, timeout: float = 10.0) -> None:
        self._bus = bus
        self._timeout = timeout
        self._consumer: Consumer | None = None
        self._incoming: asyncio.Queue[Delivery | str]
        """Deliveries, bounded by the prefetch, and finally the reason why the consumer was lost."""
        self._next = 0
        self._ahead: Delivery | None = None
        self._gone = range(0)

    async def read(self, entry: DeadLetterEntry) -> DeadLetter:
        """Return the letter of an entry of the index.

        Raises:
            DeadLetterMissing: The stream no longer has it.
            BusUnavailable: The broker sends nothing.
            QueueMissing: There is no stream.
            AccessRefused: This user may not read it.
        """
        found = None if entry.offset in self._gone else await self._at(entry.offset)
        if found is None:
            raise DeadLetterMissing(
                f"dead letter {entry.id!r}: the stream {DLQ_STREAM} no longer has its body; `fogactors dlq purge` "
                "removes it from the index",
                code="expired",
            )
        dead_letter = _decode_dead_letter(found)
        if dead_letter is None or dead_letter.id != entry.id:
            raise DeadLetterMissing(
                f"dead letter {entry.id!r}: the stream {DLQ_STREAM} has another message at its offset; was the stream "
                "deleted? `fogactors dlq purge` removes it from the index",
                code="replaced",
            )
        return dead_letter

    async def history(self, entry: DeadLetterEntry, end: int) -> list[HistoryEntry]:
        """Return everything that the stream has about a letter, oldest first. Reads the stream up to the offset
        `end`."""
        await self._open("first")
        events: list[HistoryEntry] = []
        while self._next <= end:
            if event := _past(await self._receive(), entry.id):
                events.append(event)
        return events

    async def _at(self, offset: int) -> Delivery | None:
        """Return the record at an offset; None: the stream has dropped it."""
        if self._consumer is None or not self._next <= offset < self._next + NEAR:
            await self._open(offset)
        while True:
            delivery, self._ahead = self._ahead or await self._receive(), None
            at = stream_offset(delivery)
            if at == offset:
                self._next = offset + 1
                return delivery
            if at > offset:
                # Keep the record: it may be the next one asked for. The offsets before it are gone.
                self._ahead, self._next, self._gone = delivery, at, range(offset, at)
                return None

    async def _open(self, offset: int | Literal["first"]) -> None:
        await self.aclose()
        self._incoming, self._ahead = asyncio.Queue(), None
        put = self._incoming.put_nowait
        self._consumer = await self._bus.consume(DLQ_STREAM, put, prefetch=PREFETCH, on_lost=put, offset=offset)
        self._next = 0 if offset == "first" else offset

    async def _receive(self) -> Delivery:
        try:
            with anyio.fail_after(self._timeout):
                delivery = await self._incoming.get()
        except TimeoutError:
            raise BusUnavailable(
                f"the stream {DLQ_STREAM} gave nothing at offset {self._next} within {self._timeout:g} s; "
                "the broker is slow, or the stream was deleted and created again"
            ) from None
        if isinstance(delivery, str):
            raise BusUnavailable(f"while reading the stream {DLQ_STREAM}: {delivery}")
        self._next = stream_offset(delivery) + 1
        await delivery.ack()
        return delivery

    async def aclose(self) -> None:
        """Close the consumer, even if the caller is cancelled."""
        consumer, self._consumer = self._consumer, None
        if consumer is not None:
            with anyio.move_on_after(CLOSE_S, shield=True), suppress(BusError):
                await consumer.close()


def _decode_dead_letter(record: Delivery) -> DeadLetter | None:
    with suppress(WireError):
        if record.type == DEAD_LETTER_TYPE:
            return decode(record.body, DeadLetter, record.content_type)
    return None


def _past(record: Delivery, id_: str) -> HistoryEntry | None:
    with suppress(msgspec.MsgspecError, UnicodeError, WireError):
        if msgspec.json.decode(record.body, type=_Id).id != id_:
            return None
        if record.type == UPDATE_TYPE:
            update = decode(record.body, DeadLetterUpdate, record.content_type)
            return HistoryEntry(update.at, update.state, update.generation, f"by {update.by}" if update.by else "")
        if dead_letter := _decode_dead_letter(record):
            what = "edited" if dead_letter.revision else "parked"
            return HistoryEntry(
                dead_letter.last, what, dead_letter.generation, f"{dead_letter.reason}, {brief(dead_letter.error)}"
            )
    return None


# -- edit


def task_of(dead_letter: DeadLetter) -> TaskMessage:
    """Return the letter's task. Raises `WireError` when the letter has none."""
    try:
        return decode(dead_letter.body, TaskMessage, dead_letter.content_type)
    except WireError as error:
        text = f"dead letter {dead_letter.id!r} has no task that can be edited: {error}"
        raise WireError(text) from error


def edited(dead_letter: DeadLetter, arguments: bytes, definition: TaskDef[..., Any] | None = None) -> DeadLetter:
    """Return the letter's next revision, with these arguments, a JSON object. All other bytes of the task stay. Raises
    `TaskArgumentError` for arguments that do not fit the `definition`."""
    if definition is not None:
        definition.decode_args(arguments)
    # The JSON is not decoded and encoded again, which could change numbers beyond 64 bits.
    is_json = dead_letter.content_type.partition(";")[0].strip().lower() != MSGPACK
    value = msgspec.Raw(arguments) if is_json else msgspec.json.decode(arguments)
    body = amend(dead_letter.body, {"args": value}, dead_letter.content_type)
    return replace(dead_letter, body=body, revision=dead_letter.revision + 1)


# -- replay, purge, export

BY: Final = "fogactors dlq"
FULL_WAIT_S: Final = 60.0
"""Seconds to wait for a full queue. Then its letters fail, and those of other queues continue."""
PURGE_CONCURRENCY: Final = 50
"""Letters that are purged at the same time: a purge only waits for the broker's confirm."""


@dataclass(slots=True)
class Tally:
    """The outcome for a selection: `failed` has an error for each id, and `stopped` says that letters are left because
    the operator asked for a stop."""

    done: int = 0
    skipped: int = 0
    failed: dict[str, str] = field(default_factory=dict[str, str])
    stopped: bool = False

    @property
    def seen(self) -> int:
        return self.done + self.skipped + len(self.failed)


class _Skipped(Exception):
    """There is nothing to do for this letter; the text says why."""


class _Stopped(Exception):
    """The operator asked for a stop before the letter was published."""


class Operator:
    """Acts on dead letters.

    An error of one letter, such as a missing queue, is in `tally.failed`, and the others continue. Errors that affect
    all letters are raised: `BusUnavailable`, `AccessRefused`, `StoreError`. `tally` is up to date even then.

    Args:
        bus: Open; the caller closes it.
        store: Likewise.
        stop: Set to end after the present letter.
        report: Gets a line for each letter that is not done, and for each long wait.
        by: The name that a letter's history gives for the change.
        history: Gets a record for each task that is queued again.
    """

    def __init__(
        self,
        bus: Bus,
        store: Store,
        *,
        publish_timeout_s: float = PUBLISH_TIMEOUT_S,
        full_wait_s: float = FULL_WAIT_S,
        stop: anyio.Event | None = None,
        report: Callable[[str], None] = lambda _: None,
        on_progress: Callable[[Tally], None] = lambda _: None,
        by: str = BY,
        history: HistoryWriter | None = None,
    ) -> None:
        self.tally = Tally()
        self._bus = bus
        self.store = store
        self._timeout_s = publish_timeout_s
        self._full_wait_s = full_wait_s
        self._stop = stop or anyio.Event()
        self._report = report
        self._by = by
        self._history = history
        self._on_progress = on_progress
        self._backoff = Backoff(first_s=0.2, max_s=5.0)
        self._full: set[str] = set()

    async def get(self, id_: str) -> DeadLetterEntry:
        """Return a letter's entry in the index. Raises `DeadLetterMissing`."""
        entry = await self.store.dlq.get(id_)
        if entry is None:
            raise DeadLetterMissing(_missing_error(id_))
        return entry

    async def read(self, entry: DeadLetterEntry) -> DeadLetter:
        """Return the letter itself. Raises `DeadLetterMissing` when the stream no longer has it."""
        async with aclosing(StreamReader(self._bus)) as reader:
            return await reader.read(entry)

    async def history(self, entry: DeadLetterEntry) -> list[HistoryEntry]:
        """Return everything that happened to a letter, oldest first. Reads the whole indexed stream."""
        async with aclosing(StreamReader(self._bus)) as reader:
            return await reader.history(entry, max(entry.offset, await self.store.dlq.position() or 0))

    async def lag(self) -> str | None:
        """Return a warning when no reaper updates the index, which may then be incomplete."""
        dlq = await self._bus.inspect(DLQ)
        if dlq.consumers:
            return None
        wait = f"; {dlq.ready} more wait in {DLQ}, and are not in the index yet" if dlq.ready else ""
        return f"nobody consumes {DLQ}: does dlq-reaper run?{wait}"

    async def replay(self, selection: Selection, *, rate: float = 0.0, again: bool = False) -> Tally:
        """Publish each letter's message again, and mark the letter as replayed.

        Args:
            rate: At most so many a second; 0: no limit.
            again: Also replay letters that were replayed already.
        """
        due = anyio.current_time()

        async def act(reader: StreamReader, entry: DeadLetterEntry) -> None:
            nonlocal due
            await self._wait(due - anyio.current_time())
            if rate > 0:
                due = max(due, anyio.current_time()) + 1.0 / rate
            await self._replay(reader, entry, again=again)

        return await self._each(selection, act)

    async def export(self, selection: Selection, write: Callable[[DeadLetter], None]) -> Tally:
        """Pass each letter to `write`."""

        async def act(reader: StreamReader, entry: DeadLetterEntry) -> None:
            write(await reader.read(entry))

        return await self._each(selection, act)

    async def purge(self, selection: Selection) -> Tally:
        """Mark each letter as purged: the index drops it. Its body stays in the stream until the stream's retention
        ends."""
        for error in (await missing(self.store, selection)).values():
            self._report(error)
            self.tally.skipped += 1  # it may have been purged before an interruption
        async for batch in find(self.store, selection):
            for start in range(0, len(batch), PURGE_CONCURRENCY):
                async with anyio.create_task_group() as tasks:
                    for entry in batch[start : start + PURGE_CONCURRENCY]:
                        tasks.start_soon(self._attempt, entry, lambda entry=entry: self._mark(entry, "purged"))
                if self.tally.stopped:
                    return self.tally
        return self.tally

    async def save(self, entry: DeadLetterEntry, new: DeadLetter, *, replay: bool, timeout: float = 5.0) -> None:
        """Store an edited dead letter, then replay it or wait until it is indexed.

        Args:
            entry: The index entry from before the edit.
            new: The result of `edited`.
            replay: Whether to replay the new revision.
            timeout: Seconds to wait for the index.

        Raises:
            FogError: The dead letter was changed concurrently, it was not indexed in time, or a server failed.
        """
        current = await self.get(new.id)
        if (current.state, current.generation, current.revision) != ("parked", entry.generation, entry.revision):
            raise FogError(f"dead letter {new.id!r} was replayed or edited meanwhile; nothing was changed")
        message = Message(encode(new), type=DEAD_LETTER_TYPE, correlation_id=new.correlation_id)
        await self._bus.publish(DLQ_STREAM, DEAD_LETTER_KEY, message, timeout=self._timeout_s)
        if replay:
            await self.replay_one(entry, new)
            return
        with anyio.move_on_after(timeout):
            while (current.generation, current.revision) < (new.generation, new.revision):
                await anyio.sleep(0.05)
                current = await self.get(new.id)
            return
        raise FogError(
            f"{new.id} is edited, but not yet indexed: until dlq-reaper runs, a replay uses the old arguments"
        )

    async def replay_one(self, entry: DeadLetterEntry, dead_letter: DeadLetter) -> None:
        """Publish a letter's message, and mark the letter as replayed. Raises `FogError`."""
        replay = replay_of(dead_letter)
        await self._publish(replay)
        if replay.is_task and self._history is not None:
            task = replace(task_of(dead_letter), generation=dead_letter.generation + 1, attempt=1, not_before=None)
            self._history.add(task, dead_letter.origin, "queued", self.store.clock.now())
        again = dead_letter.generation + 1 if dead_letter.generation != entry.generation else None
        await self._mark(entry, "replayed", replayed_as=again)

    async def _each(
        self, selection: Selection, act: Callable[[StreamReader, DeadLetterEntry], Awaitable[None]]
    ) -> Tally:
        """Call `act` for one letter after the other."""
        for id_, error in (await missing(self.store, selection)).items():
            self._report(error)
            self.tally.failed[id_] = error
        async with aclosing(StreamReader(self._bus)) as reader:
            async for batch in find(self.store, selection):
                for entry in batch:
                    await self._attempt(entry, lambda entry=entry: act(reader, entry))
                    if self.tally.stopped:
                        return self.tally
        return self.tally

    async def _attempt(self, entry: DeadLetterEntry, act: Callable[[], Awaitable[None]]) -> None:
        """Act on one letter, and count the outcome."""
        try:
            if self._stop.is_set():
                raise _Stopped
            await act()
        except _Stopped:
            self.tally.stopped = True
            return
        except _Skipped as skipped:
            self.tally.skipped += 1
            self._report(f"dead letter {entry.id!r} {skipped}")
        except (BusUnavailable, AccessRefused, StoreError):
            raise
        except FogError as error:
            self.tally.failed[entry.id] = str(error)
            self._report(str(error) if entry.id in str(error) else f"dead letter {entry.id!r}: {error}")
        else:
            self.tally.done += 1
        self._on_progress(self.tally)

    async def _replay(self, reader: StreamReader, entry: DeadLetterEntry, *, again: bool) -> None:
        # The index is asked again: at a low rate the batch is old, and the reaper replays letters, too.
        now = await self.store.dlq.get(entry.id)
        if now is None:
            raise _Skipped("was purged meanwhile")
        if now.generation != entry.generation:
            raise _Skipped("was replayed meanwhile and failed again; replay it once more")
        if now.state == "replayed" and not again:
            when = f" at {now.since:%Y-%m-%d %H:%M:%S} UTC" if now.since else ""
            raise _Skipped(f"was replayed already{when} by {now.by or 'somebody'}; --again replays it once more")
        dead_letter = await reader.read(now)
        if again and dead_letter.task_id is not None:
            # Executors do not run a generation whose result is recorded.
            record = await self.store.result(dead_letter.task_id)
            last = max(record.generation if record is not None else 0, now.latest_generation)
            dead_letter = replace(dead_letter, generation=max(last, dead_letter.generation))
        await self.replay_one(now, dead_letter)

    async def _mark(self, entry: DeadLetterEntry, state: DeadLetterState, *, replayed_as: int | None = None) -> None:
        # The stream comes first: the index can be rebuilt from it.
        at = self.store.clock.now()
        update = DeadLetterUpdate(
            id=entry.id, generation=entry.generation, state=state, at=at, by=self._by, replayed_as=replayed_as
        )
        try:
            await publish_update(self._bus, update, timeout=self._timeout_s)
        except (Unroutable, QueueFull) as error:
            # This ends the command, or the next letters would be published and not marked either.
            raise BusUnavailable(f"cannot mark {entry.id!r} as {state} in the stream {DLQ_STREAM}: {error}") from error
        await self.store.dlq.mark(update)

    async def _publish(self, replay: Replay) -> None:
        if replay.exchange != TASKS:
            # A delay queue accepts any key, and would stall if the queue of that name did not exist.
            await self._bus.inspect(replay.key)
        where, tries, deadline = replay.key, 0, anyio.current_time() + self._full_wait_s
        while True:
            try:
                await self._bus.publish(replay.exchange, where, replay.message, timeout=self._timeout_s)
            except QueueFull as error:
                if where in self._full or anyio.current_time() >= deadline:
                    self._full.add(where)
                    raise QueueFull(
                        f"the queue for {where!r} has no room; replay the rest later with the same command"
                    ) from error
                if not tries:
                    self._report(
                        f"the queue for {where!r} has no room: waiting for it, {self._full_wait_s:g} s at most"
                    )
                await self._wait(self._backoff.delay(tries, random.Random()))  # noqa: S311 - jitter
                tries += 1
            else:
                self._full.discard(where)
                return

    async def _wait(self, seconds: float) -> None:
        """Sleep. Raises `_Stopped` when the operator asks for a stop."""
        if seconds > 0:
            with anyio.move_on_after(seconds):
                await self._stop.wait()
                raise _Stopped
