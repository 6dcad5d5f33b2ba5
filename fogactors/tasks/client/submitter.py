"""The client that validates tasks and publishes them to their queues. `reader` waits for their results."""

from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from copy import copy
from datetime import datetime, timedelta
from functools import partial
from hashlib import blake2b
from types import TracebackType
from typing import Any, Final, overload

import anyio
from msgspec import Raw, Struct
from msgspec.structs import replace

from fogactors.bus.base import MAX_BODY, PUBLISH_TIMEOUT_S, Bus, Message, Publishes
from fogactors.core.owner import OwnedTaskGroup
from fogactors.errors import (
    IdempotencyConflict,
    MessageTooLarge,
    QueueFull,
    StoreError,
    StoreFull,
    TaskDefinitionError,
    Unroutable,
)
from fogactors.payloads.client import Payloads
from fogactors.payloads.config import PayloadConfig
from fogactors.payloads.index import Holder
from fogactors.payloads.references import has_references, may_need_payloads
from fogactors.store import RESULT_TTL_S, Store
from fogactors.store.breaker import within
from fogactors.store.results import duplicate_result
from fogactors.tasks.client.check import OPTIONAL_REQUEST_S, StoreCheck
from fogactors.tasks.client.hooks import ClientHooks
from fogactors.tasks.client.idempotency import IDEMPOTENCY_TTL_S, check_key
from fogactors.tasks.client.messages import TaskRouter, correlate, message_of, seconds_until, unset_in
from fogactors.tasks.client.placements import PlacementClient
from fogactors.tasks.client.reader import ResultReader
from fogactors.tasks.client.tracker import Tracker, record_due_time
from fogactors.tasks.deadletter import from_unsent, publish_dead_letter, result_of
from fogactors.tasks.define.context import step_decoder
from fogactors.tasks.define.handle import Handle
from fogactors.tasks.define.registry import Registry
from fogactors.tasks.define.retry import step_for
from fogactors.tasks.define.routes import TaskRoutes
from fogactors.tasks.define.task import TaskCall, TaskDef, call_of
from fogactors.tasks.define.tiers import Tiers
from fogactors.tasks.define.times import check_deadline, longest_s
from fogactors.tasks.history import HistoryWriter
from fogactors.tasks.run.interception import sending
from fogactors.util.durations import Duration, to_seconds
from fogactors.util.timings import DEFAULT_TIMINGS, Timings
from fogactors.wire.calls import from_json
from fogactors.wire.codec import decode, encode
from fogactors.wire.ids import TaskIds, is_custom
from fogactors.wire.messages import Priority, TaskMessage
from fogactors.wire.notes import without_notes
from fogactors.wire.topology import DLX, RETRY_STEPS_S, retry_exchange
lazy from fogactors.tasks.client.bulk import submit_all

CLOSE_S: Final = 3.0
"""The timeout in seconds for closing the reply queues."""


class SubmitterComponents(Struct, frozen=True):
    """The components of a submitter that a feature needs to store tasks, and to publish them to their queues.

    Attributes:
        bus: The broker that hosts the queues.
        store: The store that holds the results.
        payloads: The client for the payload store that the workers read.
        route: A thread-safe function that checks a task's message, and fills in its tier and queue.
        prepare: A function that creates the queues for a placement, if they do not exist.
    """

    bus: Publishes
    store: Store
    payloads: Payloads
    now: Callable[[], datetime]
    result_ttl_s: float
    history: HistoryWriter | None
    timings: Timings
    routes: TaskRoutes
    route: Callable[[TaskMessage], TaskMessage]
    prepare: Callable[[str], Awaitable[None]]


def _restore_handle(submitter: Submitter, stored: bytes, call: partial[Any]) -> Handle[Any]:
    """Recreate the handle that `submit` returned in a completed step of an earlier attempt."""
    task = call.args[0]
    return task.restore_handle(from_json(stored, str), submitter.results)


def _restore_handles(submitter: Submitter, stored: bytes, _call: partial[Any]) -> list[Handle[Any]]:
    """Recreate the handles that `submit_many` returned in a completed step of an earlier attempt."""
    return [submitter.results.handle(task_id) for task_id in from_json(stored, list[str])]


class Submitter:
    """A client that submits tasks.

    Applications use `Service` instead, which creates one. The test kit provides one as `Fog.submitter`.

    Args:
        bus: The broker connection.
        store: The store client.
        tiers: All resource tiers.
        hooks: The hooks of the features.
        publish_timeout_s: The timeout for each publish, in seconds.
        max_time_limit_s: The maximum time limit that a task may have, in seconds.
        idempotency_ttl_s: How long an idempotency key is remembered, in seconds. Defaults to one day.
        result_ttl_s: How long the result of a cancelled task is kept, in seconds.
        now: A function that returns the current time. Defaults to the store's clock.
        routes: The queues to submit to. Defaults to the tier queues. `routes.name` is also used as the namespace for
            idempotency keys.
        max_body: The maximum size of an encoded task, in bytes. The arguments of a larger task go to the payload store.
        payloads: The settings of the payload store.
        history: Whether to add a `queued` record to the task history for each submission. Defaults to `False`.
        timings: Internal timeouts and intervals, which tests can override.
        registry: The tasks that are defined for `routes`, so that the idempotency keys of their aliases apply.
        tracker: The class that looks up and cancels tasks.
        reader: The class that waits for results.

    Attributes:
        results: The client that waits for the results of tasks, looks up their status and cancels them.
        components: The components of this submitter that features use.
    """

    def __init__(
        self,
        bus: Bus,
        store: Store,
        tiers: Tiers,
        hooks: ClientHooks,
        *,
        publish_timeout_s: Duration = PUBLISH_TIMEOUT_S,
        max_time_limit_s: Duration = longest_s(),  # noqa: B008 - a pure function
        idempotency_ttl_s: Duration = IDEMPOTENCY_TTL_S,
        result_ttl_s: Duration = RESULT_TTL_S,
        now: Callable[[], datetime] | None = None,
        routes: TaskRoutes | None = None,
        max_body: int = MAX_BODY,
        payloads: PayloadConfig | None = None,
        history: bool = False,
        timings: Timings = DEFAULT_TIMINGS,
        registry: Registry | None = None,
        tracker: type[Tracker] = Tracker,
        reader: type[ResultReader] = ResultReader,
    ) -> None:
        self._bus = bus
        self._store = store
        self._now = now or store.clock.now
        self._check = StoreCheck(store, timings)
        self._ids = TaskIds()

        self._publish_timeout_s = to_seconds(publish_timeout_s)
        self._idempotency_ttl_s = to_seconds(idempotency_ttl_s)
        self._max_body = max_body

        self._routes = routes or TaskRoutes(tiers.names)
        self._router = TaskRouter(tiers, self._routes, to_seconds(max_time_limit_s))
        self._placements = PlacementClient(bus, store, self._routes, timings)

        self._history = HistoryWriter(store) if history else None
        self._keys = hooks.keys(store, self._idempotency_ttl_s, self._routes.name, timings, registry)
        result_ttl_s = to_seconds(result_ttl_s)
        task_tracker = tracker(bus, store, hooks, result_ttl_s=result_ttl_s, now=self._now)
        self._payloads = Payloads(store, payloads, timings, scope=self._routes.name)

        self.results = reader(self._ids.channel, store, self._check, task_tracker, self._payloads, timings)
        self.components = SubmitterComponents(
            bus=bus,
            store=store,
            payloads=self._payloads,
            now=self._now,
            result_ttl_s=result_ttl_s,
            history=self._history,
            timings=timings,
            routes=self._routes,
            route=self._route_stored,
            prepare=self._placements.prepare,
        )

    async def __aenter__(self) -> Submitter:
        await self._check.run_first()
        self._group = OwnedTaskGroup("submitter")
        tasks = await self._group.__aenter__()
        name = self._ids.channel
        self.results.start(tasks)
        tasks.start_soon(self._check.run_periodically, self.results.wake_all, name=f"clock of {name}")
        tasks.start_soon(self._keys.retry_confirms, name=f"idempotency keys of {name}")
        if self._history is not None:
            tasks.start_soon(self._history.run, name=f"history of {name}")
        return self

    async def __aexit__(
        self, exc_type: type[BaseException] | None, exc: BaseException | None, tb: TracebackType | None
    ) -> bool | None:
        with anyio.move_on_after(CLOSE_S, shield=True):
            await self.results.close()
            await self._placements.close()
        await self.write_history()
        return await self._group.__aexit__(exc_type, exc, tb)

    async def write_history(self) -> None:
        """Flush buffered history records to the store, waiting at most one second and ignoring store errors.

        This happens automatically when the submitter is used with `async with`.
        """
        if self._history is not None:
            await self._history.close()

    @overload
    async def submit[R](self, task: TaskCall[R], /) -> Handle[R]: ...
    @overload
    async def submit[**P, R](self, task: TaskDef[P, R], /, *args: P.args, **kwargs: P.kwargs) -> Handle[R]: ...
    @step_decoder(_restore_handle)
    async def submit[**P, R](
        self, task: TaskDef[P, R] | TaskCall[R], /, *args: P.args, **kwargs: P.kwargs
    ) -> Handle[R]:
        """Submit a task and wait for the broker to confirm it.

        To set a priority, tier or delay for one call, submit `task.options(...)`. With `options(idempotency_key=...)`,
        only the first submission of a key creates a task. Later submissions return the handle of that task.

        Args:
            task: The task to run, or a call that `task.call(...)` has prepared.
            *args: Positional arguments for the task function.
            **kwargs: Keyword arguments for the task function.

        Returns:
            A handle for getting the task's result, checking its status or cancelling it.

        Raises:
            TaskArgumentError: The arguments do not match the function's signature.
            NoTierFits: The task's tier is too small, or the task exceeds all tiers and does not belong to a service.
            TaskDefinitionError: The task's time limit or delay is too long, or its deadline does not exceed its delay.
            IdempotencyConflict: The idempotency key was already used with different arguments.
            StoreUnavailable: The task has an idempotency key and the store is unavailable. Nothing was published.
            StoreUnsupported: The store's version, mode or configuration is not supported. Nothing was published.
            BusError: The publish failed. Pass the error's `unsent` message to `resubmit` to retry with the same ID.
        """
        return await self._submit(call_of(task, args, kwargs))

    @step_decoder(_restore_handles)
    async def submit_many[R](self, calls: Iterable[TaskCall[R]]) -> list[Handle[R]]:
        """Submit many calls concurrently and wait for the broker to confirm all of them.

        For example::

            handles = await submitter.submit_many(charge.call(order) for order in orders)

        Args:
            calls: The calls to submit, created with `task.call(...)`. A generator is consumed only as fast as its calls
                are published.

        Returns:
            The handles, in the same order as `calls`.

        Raises:
            PartiallySubmitted: Some calls were not submitted. The `handles` attribute lists those that were, and
                `__cause__` is the first error raised by a submission or by the generator.
        """
        return await submit_all(self._submit, calls)

    async def submit_raw(
        self,
        name: str,
        args: Raw,
        *,
        tier: str | None = None,
        not_before: datetime | None = None,
        delay_s: Duration | None = None,
        deadline_s: Duration | None = None,
        **fields: Any,
    ) -> Handle[Any]:
        """Submit a task by name, without importing its definition.

        Args:
            name: The name of the task.
            args: The task's arguments, encoded as a JSON object.
            tier: The resource tier. Defaults to the smallest tier that is large enough.
            not_before: The earliest start time.
            delay_s: The minimum number of seconds before the task starts, as an alternative to `not_before`.
            deadline_s: The number of seconds within which the task must start.
            **fields: Other `TaskMessage` fields. The worker takes an unspecified placement or `max_attempts` from the
                task's definition, but no other options. Pass `task_id` to override the generated ID.

        Returns:
            The handle of the task.

        Raises:
            FogError: Any error that `submit` raises, except those that require the task's definition.
        """
        deadline_s = to_seconds(deadline_s)
        message = self._raw_message(name, tier, not_before, to_seconds(delay_s), deadline_s, args=args, **fields)
        task_id = await self._send(message, deadline_s)
        if message.may_be_duplicate:  # The application may have saved the ID that it chose.
            await self._redirect(message, task_id)
        return Handle(task_id, None, self.results, name=name)

    async def resubmit(self, unsent: Message, *, redirect: bool = False) -> Handle[Any]:
        """Retry a submission that failed with a `BusError`.

        The task keeps its ID. If the first publish did reach the broker, the task may run twice, but only one result
        is recorded.

        Args:
            unsent: The `unsent` attribute of the error.
            redirect: If true and the task is a duplicate, store a result that redirects its ID to the original task.

        Returns:
            The handle of the task.

        Raises:
            FogError: The submission failed again. See `submit` for the possible errors.
        """
        task = decode(unsent.body, TaskMessage, unsent.content_type)
        if task.not_before is not None:
            task.wait_s = seconds_until(task.not_before, self._store.clock.now_for(task.clock_offset, self._now()))
        task.mark_possible_duplicate()
        task_id = await self._send(copy(task))
        if redirect:
            await self._redirect(task, task_id)
        return Handle(task_id, None, self.results, name=task.name)

    async def dead_letter(self, task: TaskMessage, conflict: IdempotencyConflict) -> None:
        """Keep a confirmed task whose key belongs to another request. A replay runs it without the key.

        This requires the permissions of a worker.

        :meta private:
        """
        keyless = self._prepare(replace(task, idempotency_key=None))
        [claim] = await self._keys.claim_many([task])
        if claim.task_id == task.id:  # Both requests have the same custom ID, whose result belongs to the first.
            keyless.id = self.new_id()
        await self.store_payloads(keyless)
        dead_letter = from_unsent(keyless, conflict, self._now())
        await publish_dead_letter(self._bus, DLX, dead_letter, timeout=self._publish_timeout_s)
        if result := result_of(dead_letter, keyless):
            await self._store.record(result, ttl_s=self.components.result_ttl_s)

    def validate(self, call: TaskCall[Any]) -> TaskMessage:
        """Validate a call and create its message, without submitting it.

        Args:
            call: The task and its arguments, as returned by `task.call(...)`.

        Returns:
            The message, which can be encoded and passed to `resubmit` later.

        Raises:
            FogError: An error that `submit` would raise before it contacts the broker or the store.
        """
        return self._validate(correlate(self._message(call)))

    def validate_raw(self, name: str, **options: Any) -> TaskMessage:
        """Return the message that `submit_raw` would publish for a task without arguments. See `validate`.

        :meta private:
        """
        return self._validate(self._raw_message(name, **options))

    def _validate(self, task: TaskMessage) -> TaskMessage:
        self._prepare(task)
        if task.idempotency_key is not None:
            check_key(task)
        return task

    async def store_payloads(self, task: TaskMessage) -> None:
        """Upload a task's files, and its arguments if they do not fit in a message. See `Payloads.put`.

        :meta private:
        """
        if may_need_payloads(task.args, self._max_body):
            holder = Holder(task.id, delay_s=task.wait_s or 0.0)
            await self._payloads.attach(task, "args", self._max_body, holder)

    def new_id(self) -> str:
        """Reserve a task ID.

        Returns:
            An unused ID, which you can pass to `submit_raw` as `task_id`.
        """
        return self._ids.new()

    def queue_for(self, priority: Priority, tier: str | None, cpu: float | None, memory_mb: int | None) -> str:
        """Select the queue for a task with the given priority and resource requirements.

        Args:
            priority: `high`, `normal` or `low`.
            tier: The resource tier, or `None` for the smallest tier that is large enough.
            cpu: The number of CPU cores that the task needs, if specified.
            memory_mb: The memory that the task needs in MiB, if specified.

        Returns:
            The name of the queue.

        Raises:
            NoTierFits: The tier does not exist, or no tier is large enough.
        """
        return self._router.route_for(priority, self._router.select_tier(tier, cpu, memory_mb)).queue

    # Creating and checking messages

    def _message(self, call: TaskCall[Any]) -> TaskMessage:
        task = call.task
        settings = task.settings
        self._check_name(task.name)
        times = self._times(task.name, settings.not_before, settings.delay_s, settings.deadline_s)
        return message_of(call, self._ids.new, **times)

    def _raw_message(
        self,
        name: str,
        tier: str | None = None,
        not_before: datetime | None = None,
        delay_s: float | None = None,
        deadline_s: float | None = None,
        task_id: str | None = None,
        **fields: Any,
    ) -> TaskMessage:
        times = self._times(name, not_before, delay_s, deadline_s)
        fields.setdefault("unset", unset_in(tier, fields))
        return correlate(TaskMessage(id=task_id or self._ids.new(), name=name, tier=tier or "", **times, **fields))

    def _times(
        self, name: str, not_before: datetime | None, delay_s: float | None, deadline_s: float | None
    ) -> dict[str, Any]:
        """Return the `TaskMessage` fields for the creation time, the earliest start time and the deadline."""
        clock = self._store.clock
        offset = clock.offset
        now = self._now() if offset is None else clock.now_at(offset)
        times: dict[str, Any] = {"created": now, "clock_offset": offset}

        if delay_s:
            not_before = now + timedelta(seconds=delay_s)
        if not_before is not None:
            times["wait_s"] = seconds_until(not_before, now)
            check_deadline(name, times["wait_s"], deadline_s)

        # Absolute times are meaningful only if this client shares a clock with the workers.
        if clock.is_shared:
            times["not_before"] = not_before
            if deadline_s:
                times["deadline"] = now + timedelta(seconds=deadline_s + clock.error_s)
        return times

    def _check_name(self, name: str) -> None:
        if name.startswith("__main__.") and not self._bus.is_in_process:
            raise TaskDefinitionError(
                f"task {name}: executors cannot import a task defined in an interactive session or a piped "
                "script; move the task into a module, or use @task(name=...) to match its name on the executors"
            )

    def _prepare(self, task: TaskMessage) -> TaskMessage:
        """Check that a task can run, and fill in its tier and queue."""
        self._check.require_supported()
        return self._router.route(task)

    def _route_stored(self, task: TaskMessage) -> TaskMessage:
        """Validate a task that will be published later, and fill in its tier and queue."""
        self._check_name(task.name)
        delay_s = task.wait_s
        if task.not_before is not None:  # The task may be published immediately, so measure its delay from now.
            delay_s = (task.not_before - self._now()).total_seconds()
        if task.deadline is not None:
            check_deadline(task.name, delay_s, (task.deadline - task.created).total_seconds())
        return self._prepare(task)

    # Publishing

    async def _submit[R](self, call: TaskCall[R]) -> Handle[R]:
        task = call.task
        message = correlate(self._message(call))
        has_new_id = not (message.may_be_duplicate or message.idempotency_key)
        push = self.results.expect(message, has_new_id=has_new_id)

        try:
            task_id = await self._send(message, task.settings.deadline_s)
        except QueueFull, Unroutable, MessageTooLarge, IdempotencyConflict:
            if has_references(message.args) and not self._may_share_holder(message):
                await self._payloads.release(message.id)
            raise
        if task.settings.id is not None:  # The application may have saved the ID that it chose.
            await self._redirect(message, task_id)

        handle = Handle(task_id, task, self.results, name=task.name)
        handle.push = push
        return handle

    def _may_share_holder(self, task: TaskMessage) -> bool:
        """Return whether an earlier task with the same ID may depend on the holder of this task's files."""
        return task.may_be_duplicate

    async def _send(self, task: TaskMessage, deadline_s: float | None = None) -> str:
        """Publish a task and return its ID. If another task has the same idempotency key, return that task's ID."""
        self._prepare(task)
        if task.may_be_duplicate and is_custom(task.id):
            await self._reuse_id(task)

        async with sending(task, task.origin or "") as outgoing:
            if not self._routes.is_fixed(task.tier):
                await self._placements.prepare(task.tier)
            await self.store_payloads(task)

            if task.idempotency_key is None:
                # If this client does not share a clock with the workers, let the broker enforce the deadline.
                expires_s = deadline_s if task.deadline is None and not task.wait_s else None
                await self._publish(task, expires_s)
                if task.wait_s:
                    await self._record_due_time(task)
                return task.id

            task_id = await self._publish_once(task)
            if task_id == task.id:
                await self._record_due_time(task)
            elif not task.may_be_duplicate and has_references(task.args):
                await self._payloads.release(task.id)
            if outgoing is not None:
                outgoing.id = task_id
            return task_id

    async def _record_due_time(self, task: TaskMessage) -> None:
        await record_due_time(self._store, task.id, self._now(), self._delay_s(task))

    async def _reuse_id(self, task: TaskMessage) -> None:
        """Prepare a task whose ID the application chose, and which an earlier task may therefore have had."""
        call = b"%b %b" % (task.name.encode(), without_notes(bytes(task.args)))
        task.fingerprint = blake2b(call, digest_size=8).hexdigest()
        with suppress(StoreError):  # Like any plain task, this one can be submitted during a store outage.
            await within(self._store.round_trip.extend(OPTIONAL_REQUEST_S), self._store.reuse_id(task.id))

    async def _redirect(self, task: TaskMessage, holder: str) -> None:
        """Store a result that redirects a task's ID to the holder of its idempotency key, if that is another task."""
        # If the task has a status, it was already published and has since released its key.
        if holder != task.id and await self._store.statuses.get(task.id) is None:
            with suppress(StoreFull):  # An outbox must be able to drain while the store is full.
                await self._store.record(duplicate_result(task, holder, self._now()), ttl_s=self._idempotency_ttl_s)

    async def _publish_once(self, task: TaskMessage) -> str:
        """Publish a task unless its idempotency key is in use. Return the ID of the task that holds the key."""
        return await self._keys.publish(task, self._publish)

    async def _publish(self, task: TaskMessage, expires_s: float | None = None) -> None:
        """Publish a task to its queue or to a delay queue, and wait for the broker's confirm."""
        exchange, key, queue = self._router.route_for(task.priority, task.tier)
        level = task.level if self._routes.levels else None
        delay_s = self._delay_s(task)
        if delay_s >= RETRY_STEPS_S[0]:
            # Omit the AMQP priority. Messages expire only at the head of a queue, and priorities would reorder them.
            exchange = retry_exchange(step_for(delay_s, RETRY_STEPS_S))
            key = self._routes.retry_routing_key(queue)
            level = None

        message = Message(
            encode(task), type="task", correlation_id=task.correlation_id, priority=level, expiration=expires_s
        )
        self._check_size(task, message)
        await self._bus.publish(exchange, key, message, mandatory=True, timeout=self._publish_timeout_s)
        if self._history is not None:
            self._history.add(task, queue, "queued", task.created)

    def _delay_s(self, task: TaskMessage) -> float:
        """Return how long a task should wait in this broker's delay queues, in seconds."""
        return task.wait_s or 0.0

    def _check_size(self, task: TaskMessage, message: Message) -> None:
        size = len(message.body)
        if size > self._max_body:
            text = f"task {task.name} is {size} bytes, over the limit of {self._max_body} (max_body)"
            raise MessageTooLarge(f"{text}; reduce the size of its headers", unsent=message)
