"""Run the turns of one actor that a worker has claimed. As in Orleans, the in-memory actor is an *activation*."""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine
from contextvars import copy_context
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from msgspec import Raw, json
from msgspec.structs import replace

from fogactors.actors.events import AskFailed, TurnDeadLettered, TurnRetried
from fogactors.actors.handoff import Offer
from fogactors.actors.store import (
    ALONE_CRASHES,
    DELETE,
    MAX_CRASHES,
    MAYBE_LOST,
    ActorClaim,
    is_outbox,
    record_bytes,
    timer_name,
)
from fogactors.actors.turn import (
    MAX_MESSAGE_BYTES,
    MAX_STATE_BYTES,
    ActorProblem,
    ActorRecord,
    ActorTimer,
    Turn,
    check_size,
    reply_id,
    running,
)
from fogactors.clock import monotonic
from fogactors.entropy import random_hex
from fogactors.errors import (
    ActorError,
    MessageTooLarge,
    StartFailed,
    StoreError,
    StoreFull,
    StrayCancellation,
    TaskArgumentError,
    TaskError,
    UnknownMethod,
    WireError,
    WorkerLost,
)
from fogactors.tasks.interception import NO_RETRIES, Interceptor, intercept, reason_of
from fogactors.tasks.invoke import invoke, user_failure
from fogactors.tasks.middleware import installed
from fogactors.tasks.retry import Skip, delay_after, retry_traceback
from fogactors.tasks.unknown import next_delay_s, unmatched
from fogactors.util.tracing import join
from fogactors.wire.calls import BAD_VALUE, brief, error_info, from_json, reason, to_json
from fogactors.wire.codec import encode
from fogactors.wire.messages import ActorBatch, ActorMessage, ActorReply, DeadLetter, Reason
from fogactors.wire.roundtrip import check_unchanged, is_equal
from fogactors.wire.work import actor_queue

if TYPE_CHECKING:
    from fogactors.actors.define import ActorType, Durable, Method
    from fogactors.actors.host import Host

MAX_PAUSE_S: Final = 4
"""The longest interval between the attempts of a blocked actor, in seconds."""
YIELD_S: Final = 0.005
"""The time in seconds after which turns that never await let other actors run."""
STATE_SLACK_BYTES: Final = 256
"""When states have reached their share of the store's memory, a record may still grow to a multiple of this size."""

_decode_message: Final = json.Decoder(ActorMessage).decode
_decode_record: Final = json.Decoder(ActorRecord).decode
_NULL: Final = b"null"


class _Pause(Exception):
    """The actor must wait for `delay_s` seconds before it handles its first message."""

    def __init__(self, delay_s: float) -> None:
        self.delay_s = delay_s


class _Isolated:
    """An awaitable that runs a coroutine with a copy of the current context variables.

    A separate task would also isolate a turn, but would yield to the event loop between the turn and the actor's
    release.
    """

    __slots__ = ("close", "send", "throw")

    def __init__(self, coroutine: Coroutine[Any, Any, None]) -> None:
        run = copy_context().run
        self.send = partial(run, coroutine.send)
        self.throw = partial(run, coroutine.throw)
        self.close = partial(run, coroutine.close)

    def __await__(self) -> Any:
        return self

    def __next__(self) -> Any:
        return self.send(None)


class Activation:
    """A claimed actor. It adds the effects of each turn to the host's next commit.

    Attributes:
        is_alone: Whether the worker must not claim other actors while this one runs.
        has_started: Whether there was time to start a turn before the claim had to be released.
    """

    def __init__(self, host: Host, kind: ActorType, address: str, claim: ActorClaim) -> None:
        self._host, self._kind, self._claim, self.address = host, kind, claim, address
        self.is_outbox = is_outbox(address)
        self.is_alone, self.has_started = claim.crashes >= ALONE_CRASHES, False
        self._problem = _read_problem(claim.problem)
        self._unknown_s = self._problem.unknown_s if self._problem else 0.0
        """The time in seconds that the actor has waited for a compatible worker."""
        self._expired: ActorProblem | None = None
        """The problem recorded when an earlier message timed out waiting for a compatible worker."""
        self._stored = b"" if self.is_outbox else claim.record
        self._record = ActorRecord(kind.version, Raw(kind.initial))
        self._actor: Durable | None = None
        """An instance that has the record's state, if one is available."""
        self._is_loaded = False
        self._stored_bytes = 0

    async def run(self, deadline: float) -> None:
        """Handle the claimed messages, and release the actor. No turn starts after the monotonic time `deadline`."""
        host, pause_s, yielded = self._host, 0.0, monotonic()
        try:
            for index, body in enumerate(self._claim.bodies, 1):
                if monotonic() - yielded > YIELD_S:
                    await asyncio.sleep(0)
                    yielded = monotonic()
                must_release = monotonic() > deadline or not host.may_start_turn()
                if self._expired is not None and (must_release or index == len(self._claim.bodies)):
                    # Record the timeout so that the next claim does not wait again. A problem can be stored only while
                    # the mailbox has an unhandled message.
                    raise self._pause(self._expired, 0.0)
                if must_release:
                    break
                self.has_started = True
                await _Isolated(self._handle(body))
        except _Pause as pause:
            pause_s = pause.delay_s
        # Do not await between the last turn and the release, because a held actor's mailbox must never be empty.
        report = host.report_for(self.address)
        report.is_released, report.pause_ms = True, round(pause_s * 1000)

    async def _handle(self, body: bytes) -> None:
        try:
            if not self.is_outbox:  # A sender can bypass the limit, and the dead letter must still fit in a turn.
                check_size("the message", len(body), 4 * MAX_MESSAGE_BYTES)
            message = _decode_message(body)
        except (MessageTooLarge, *BAD_VALUE) as error:
            message = ActorMessage(id=random_hex(12), method="", args=Raw(to_json(body[:MAX_MESSAGE_BYTES])))
            return await self._fail(body, message, WireError(f"the message is malformed: {reason(error)}"), "malformed")
        message.address = self.address
        join(message.correlation_id or message.id, message.id, message.traceparent)
        unreadable = None if self._is_loaded else self._load()
        if message.due_ms is not None and unreadable is None:
            timer = self._record.timers.get(message.method)
            if timer is None or timer.id != message.id:  # The timer was replaced or cancelled after it became due.
                return self._remove(body)
            message.args = timer.args
        # Skipping a tick would lose its timer, because an unreadable record cannot be updated.
        if self._problem is not None and self._problem.skip and (unreadable is None or message.due_ms is None):
            error = ActorError(f"an operator skipped the message; {self._problem.error}")
            return await self._fail(body, message, error, "rejected")
        if unreadable is not None:
            raise self._block(message, unreadable)
        if self.is_outbox:
            return await self._publish(body, message)
        if (crashes := self._claim.crashes) >= MAX_CRASHES:
            error = WorkerLost(f"{crashes} workers died or froze while they held this message")
            return await self._fail(body, message, error, "worker_lost")
        return await self._run_turn(body, message)

    def _load(self) -> Exception | None:
        """Decode and upgrade the stored state. If that fails, return the error, and leave the state as it is."""
        kind, subject = self._kind, f"the state of {self._kind.name}"
        if self._stored == MAYBE_LOST.encode():
            return StoreError(f"{subject} may have been lost; restore a backup or run `fogactors damage acknowledge`")
        try:
            if not self._stored:
                self._record.state = Raw(to_json(kind.cls()))  # Each actor gets fresh values from default factories.
            else:
                record = _decode_record(self._stored)
                if record.version > kind.version:
                    versions = f"version {record.version}, but a worker has version {kind.version}"
                    return WireError(f"{subject} has {versions}; only an upgraded worker can run this actor")
                if record.version < kind.version:
                    subject += f" (upgraded from version {record.version})"
                    upgraded = to_json(kind.cls.upgrade(record.version, from_json(record.state)))
                    record.version, record.state = kind.version, Raw(upgraded)
                self._record, self._stored_bytes = record, record_bytes(self.address, self._stored, len(record.timers))
            self._actor, self._is_loaded = kind.state.decode(self._record.state), True
        except Exception as cause:  # `upgrade` and validators may raise anything.
            fix = "deploy a class that accepts it, or increase its version and convert the state in upgrade()"
            error = WireError(f"{subject} cannot be decoded: {brief(error_info(cause))}; {fix}")
            error.__cause__ = cause
            return error.with_traceback(cause.__traceback__)
        return None

    async def _publish(self, body: bytes, message: ActorMessage) -> None:
        try:
            await self._host.config.publish(message)
        except (TaskError, MessageTooLarge, WireError) as error:  # A retry would fail in the same way.
            return await self._fail(body, message, error, "rejected")
        except Exception as error:
            raise self._block(message, error) from None
        return self._remove(body)

    async def _run_turn(self, body: bytes, message: ActorMessage) -> None:
        kind, turn = self._kind, Turn(self.address, message.depth)
        try:
            if (method := kind.methods.get(message.method)) is None:
                raise UnknownMethod(f"actor {kind.name} has no method {message.method!r} on this worker")
            args, kwargs = method.arguments.decode(message.args)
        except UnknownMethod as error:
            return await self._postpone(body, message, error, "unknown_task")
        except Exception as error:  # A user's validator may raise anything.
            mismatch = TaskArgumentError(f"{kind.name}.{message.method}: {reason(error)}")
            return await self._postpone(body, message, mismatch, "bad_arguments")
        interceptor = self._intercept(message, is_started=True)
        running.set(turn)
        try:
            # The instance is reused only after a successful turn, because a failed turn may have changed it.
            actor, self._actor = self._actor or kind.state.decode(self._record.state), None
            call, subject = partial(getattr(actor, method.name), *args, **kwargs), method.function.subject
            value = await invoke(call, subject, kind.time_limit, self._host.limits, interceptor, uses=method.uses)
            reply = self._encode_reply(method, value) if message.reply_to or message.idempotency_key else _NULL
            state = self._encode_state(actor)
            turn.is_over = True
            await self._host.wait_for_next_commit_if_full()
            self._commit(body, message, turn, state, Raw(reply))
        except BaseException as error:
            is_interrupt = not isinstance(error, asyncio.CancelledError) and user_failure(error) is None
            if is_interrupt or isinstance(error, _Pause):
                raise
            if self._host.is_interrupted:
                raise asyncio.CancelledError from None
            turn.is_over, self._actor = True, None
            running.set(None)
            await self._retry(body, message, _without_cancellation(error), interceptor)
        finally:
            turn.is_over = True
            running.set(None)

    def _encode_reply(self, method: Method, value: Any) -> bytes:
        try:
            reply = method.result.encode_result(value)
        except BAD_VALUE as error:
            raise WireError(f"the result of {method.function.subject} cannot be sent: {reason(error)}") from None
        check_size(f"the result of {method.function.subject}", len(reply), MAX_MESSAGE_BYTES)
        return reply

    def _encode_state(self, actor: Durable) -> Raw:
        try:
            state = to_json(actor)
            # Encoding does not check types, and a field of the wrong type would block the actor once it was stored.
            self._actor = self._kind.state.decode(state)
            for name, annotation, is_untyped in self._kind.fields:
                sent, received = getattr(actor, name), getattr(self._actor, name)
                if is_untyped or not is_equal(sent, received):  # Equality is much faster than the full check.
                    check_unchanged(name, sent, received, annotation)
        except BAD_VALUE as error:
            raise WireError(f"the turn left the state of {self._kind.name} invalid: {reason(error)}") from None
        return Raw(state)

    # -- outcomes

    def _commit(self, body: bytes, message: ActorMessage, turn: Turn, state: Raw, value: Raw) -> None:
        """Add a successful turn to the next commit, or raise an exception if it exceeds a limit."""
        timers = {} if turn.forgets else self._timers_after(message, turn)
        record = ActorRecord(self._kind.version, state, timers)
        # Reading a new actor stores nothing. An assigned value is stored even if it is the default, which may change.
        is_default = not (self._stored or timers or turn.has_assigned) and bytes(state) == self._kind.initial
        stored = b"" if turn.forgets or is_default else json.encode(record)
        if len(stored) > len(self._stored):
            check_size(f"the state of {self._kind.name}", len(stored), MAX_STATE_BYTES)
            if (
                not self._host.accepts_state
                and len(stored) > len(self._stored) + -len(self._stored) % STATE_SLACK_BYTES
            ):
                if self._host.is_store_full:  # This is an outage, so it must not use up the message's attempts.
                    self._actor = None
                    text = "the store has no memory for the new state; run `fogactors status`"
                    raise self._block(message, StoreFull(text))
                raise StoreFull("actor states have reached their share of the store's memory; run `fogactors status`")
        if turn.size > len(body) and not self._host.reserve(turn.size - len(body), turn.depth):
            self._actor = None
            text = "the store has no memory for the turn's messages; run `fogactors status`"
            raise self._block(message, StoreFull(text))
        reply = self._encode(message, ActorReply(id=reply_id(message), value=value))
        self._save(message, turn, record, stored)
        self._remove(body, message, turn, reply)
        if turn.forgets:
            self._is_loaded = False

    def _timers_after(self, message: ActorMessage, turn: Turn, *, was_skipped: bool = False) -> dict[str, ActorTimer]:
        """Return the actor's timers as they will be after a turn."""
        timers = self._record.timers
        if message.due_ms is None and not turn.timers:
            return timers
        timers = dict(timers)
        if message.due_ms is not None:
            if not (timer := timers[message.method]).period_ms:
                del timers[message.method]
            elif timer.was_skipped != was_skipped:
                timers[message.method] = replace(timer, was_skipped=was_skipped)
        for name, change in turn.timers.items():
            timers.pop(name, None)
            if change is not None:
                timers[name] = change[0]
        return timers

    def _save(self, message: ActorMessage, turn: Turn, record: ActorRecord, stored: bytes) -> None:
        """Add a changed record to the next commit, and schedule or cancel its timers."""
        report, before = self._host.report_for(self.address), self._record.timers
        for name, timer in before.items():
            if name not in record.timers or record.timers[name].id != timer.id:
                report.timers.append((timer_name(self.address, name, timer.id), -1, 0))
            elif message.due_ms is not None and name == message.method:
                report.timers.append((timer_name(self.address, name, timer.id), timer.period_ms, message.due_ms))
        for name, change in turn.timers.items():
            if change is not None and name in record.timers:
                report.timers.append((timer_name(self.address, name, change[0].id), change[1], 0))
        if stored != self._stored:
            size = record_bytes(self.address, stored, len(record.timers))
            self._host.add_bytes(len(stored) - len(report.record))
            report.record, report.growth = stored.decode() or DELETE, report.growth + size - self._stored_bytes
            self._stored, self._stored_bytes = stored, size
        self._record = record

    def _encode(self, message: ActorMessage, reply: ActorReply) -> str:
        return json.encode(reply).decode() if message.reply_to or message.idempotency_key else ""

    def _remove(
        self, body: bytes, message: ActorMessage | None = None, turn: Turn | None = None, reply: str = ""
    ) -> None:
        """Remove the first message from the mailbox in the next commit, and add the turn's messages and reply."""
        report = self._host.report_for(self.address)
        report.done += 1
        report.done_bytes += len(body)
        if self._problem is not None:
            self._problem, report.problem = None, DELETE
        if turn is not None:
            report.tells += turn.tells
            self._host.add_bytes(turn.size + len(reply))
        if message is not None and reply:
            if message.idempotency_key:
                report.replies.append((reply_id(message), reply))
            if message.reply_to:
                self._host.add_reply(message.reply_to, reply, message.timeout_s)

    async def _retry(
        self, body: bytes, message: ActorMessage, error: BaseException, interceptor: Interceptor | None
    ) -> None:
        """Pause the actor until its failed message is retried, or fail the message permanently."""
        if isinstance(error, StartFailed):  # As with tasks, an unavailable resource does not use up an attempt.
            raise self._block(message, error)
        if isinstance(error, Skip) and not message.reply_to:
            return self._discard(body, message, Turn(self.address), ActorReply(id=reply_id(message)))
        policy, attempt = NO_RETRIES if message.reply_to else self._kind.retry, self._attempts + 1
        cause = reason_of(type(error).__name__)
        if (delay_s := delay_after(error, policy, attempt, self._host.ctx.system.rng)) is None:
            return await self._fail(body, message, error, cause, attempts=attempt, interceptor=interceptor)
        info = error_info(error)
        if interceptor is not None:
            await interceptor.report(info, cause, is_final=False)
        info = replace(info, traceback=retry_traceback(info, attempt))
        retried = TurnRetried(address=self.address, method=message.method, attempt=attempt, delay_s=delay_s, error=info)
        self._host.ctx.emit(retried)
        raise self._pause(ActorProblem(brief(info), attempt), 0.0 if self._host.config.skips_retry_delays else delay_s)

    async def _postpone(self, body: bytes, message: ActorMessage, error: Exception, cause: Reason) -> None:
        """Release a message for a compatible worker, or fail it if it has already waited for `unknown_for_s`."""
        if message.due_ms is not None and self._record.timers[message.method].was_skipped:
            # Fail immediately. Otherwise, a periodic timer for a removed method would block its actor on every tick.
            return await self._fail(body, message, error, cause)
        # Unknown messages in a backlog share one timeout. Otherwise, each would block the actor for the full timeout.
        if (waited_s := self._unknown_s) < self._host.config.unknown_for_s or self._early_s:
            raise self._block(message, error, is_unknown=True)
        self._expired = ActorProblem(str(error), waited_s=waited_s, unknown_s=waited_s)
        return await self._fail(body, message, type(error)(unmatched(str(error), waited_s)), cause)

    async def _fail(
        self,
        body: bytes,
        message: ActorMessage,
        error: BaseException,
        cause: Reason,
        *,
        attempts: int = 0,
        interceptor: Interceptor | None = None,
    ) -> None:
        """Fail a message permanently. The caller of an ask receives the error, and a tell becomes a dead letter."""
        host, turn, info, config = self._host, Turn(self.address), error_info(error), self._host.config
        if not self.is_outbox and (interceptor := interceptor or self._intercept(message, is_started=False)):
            await interceptor.report(info, cause, is_final=True)
        if message.reply_to:
            host.ctx.emit(AskFailed(address=self.address, method=message.method, error=info))
        else:
            # A replay is a new message, so it must not be discarded as a duplicate or as a cancelled timer.
            id_, now = random_hex(12), config.now()
            replay = replace(message, id=id_, address=self.address, idempotency_key=None, due_ms=None, depth=0)
            dead_letter = DeadLetter(
                id=f"actor-{id_}",
                reason=cause,
                body=encode(ActorBatch(sender=id_, number=1, messages=Raw(json.encode([replay])))),
                error=info,
                name=f"{self._kind.name}.{message.method}"[:1000],
                attempts=attempts or self._attempts + self._claim.crashes,
                worker=config.node,
                origin=actor_queue(config.service),
                first=now,
                last=now,
                correlation_id=message.correlation_id,
                traceparent=message.traceparent,
            )
            turn.publish(config.service, dead_letter.id, dead_letter)
            host.ctx.emit(
                TurnDeadLettered(
                    address=self.address, method=message.method, message_id=dead_letter.id, reason=cause, error=info
                )
            )
        self._discard(body, message, turn, ActorReply(id=reply_id(message), error=info), was_skipped=not attempts)

    def _discard(
        self, body: bytes, message: ActorMessage, turn: Turn, reply: ActorReply, *, was_skipped: bool = False
    ) -> None:
        """Remove a message without changing the state. A periodic timer still gets its next tick."""
        if message.due_ms is not None and self._is_loaded:
            record = replace(self._record, timers=self._timers_after(message, turn, was_skipped=was_skipped))
            self._save(message, turn, record, json.encode(record))
        self._remove(body, message, turn, self._encode(message, reply))

    def _block(self, message: ActorMessage, error: Exception, *, is_unknown: bool = False) -> _Pause:
        """Return the pause for a problem that the message did not cause. The pause does not count as an attempt."""
        before, info = self._problem or ActorProblem(), error_info(error)
        # If a handoff interrupted a pause, wait only for the remainder. `waited_s` already includes the whole pause.
        delay_s = 0 if self._early_s else min(next_delay_s(before.waited_s), MAX_PAUSE_S)
        unknown_s = before.unknown_s + (delay_s if is_unknown else 0)
        self._host.report_blocked(self._kind, self.address, info)
        problem = ActorProblem(brief(info), before.attempts, before.waited_s + delay_s, unknown_s, not self._is_loaded)
        if not isinstance(error, StoreFull):  # A full store affects every worker.
            offer = Offer(self.address, message.id, problem.waited_s)
            self._host.handoff.offer(offer, is_incompatible=is_unknown or problem.is_unreadable)
        return self._pause(problem, self._early_s or delay_s)

    def _pause(self, problem: ActorProblem, delay_s: float) -> _Pause:
        self._host.report_for(self.address).problem = json.encode(problem).decode()
        return _Pause(delay_s)

    @property
    def _attempts(self) -> int:
        return self._problem.attempts if self._problem else 0

    @property
    def _early_s(self) -> float:
        """The seconds remaining in the pause that a handoff interrupted, or 0 once the actor is no longer blocked."""
        return self._claim.early_ms / 1000 if self._problem else 0.0

    def _intercept(self, message: ActorMessage, *, is_started: bool) -> Interceptor | None:
        if not installed:
            return None
        policy = NO_RETRIES if message.reply_to else self._kind.retry
        return intercept(
            message,
            self.address,
            policy,
            is_started=is_started,
            attempt=self._attempts + 1,
            max_attempts=policy.attempts,
        )


def _without_cancellation(error: BaseException) -> BaseException:
    """Convert a cancellation that the host did not request to an ordinary failure."""
    if not isinstance(error, asyncio.CancelledError):
        return error
    task = asyncio.current_task()
    while task is not None and task.cancelling():
        task.uncancel()
    return StrayCancellation().with_traceback(error.__traceback__)


def _read_problem(stored: bytes) -> ActorProblem | None:
    try:
        return json.decode(stored, type=ActorProblem) if stored else None
    except BAD_VALUE:
        return ActorProblem()
