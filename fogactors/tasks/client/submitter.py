"""The client side of tasks: submit them, and wait for their results."""

from __future__ import annotations

import asyncio
import itertools
import secrets
from collections.abc import Callable, Iterable
from contextlib import suppress
from datetime import datetime, timedelta
from functools import lru_cache
from types import TracebackType
from typing import Any, Final, ParamSpec, TypeVar

import anyio
from msgspec import Raw

from fogactors.bus import MemoryBus
from fogactors.bus.base import PUBLISH_TIMEOUT_S, Bus, Message
from fogactors.calls import from_json
from fogactors.core.owner import OwnedTaskGroup
from fogactors.errors import (
    MessageTooLarge,
    PartiallySubmitted,
    ResultTimeout,
    StoreError,
    SubmitterClosed,
    TaskDefinitionError,
    WireError,
)
from fogactors.messages import Priority, TaskMessage, TaskResult
from fogactors.store import RESULT_TTL_S, Store, done_channel
from fogactors.store.flows import FlowStore
from fogactors.tasks.client.handle import Handle
from fogactors.tasks.client.idempotency import IDEMPOTENCY_TTL_S, IdempotencyKeys
from fogactors.tasks.client.tracker import Cancellation, TaskStatus, Tracker
from fogactors.tasks.context import step_decoder
from fogactors.tasks.event_log import log_event
from fogactors.tasks.flows.advance import Advancer
from fogactors.tasks.flows.define import Flow
from fogactors.tasks.flows.submit import Submission
from fogactors.tasks.history import HistoryWriter
from fogactors.tasks.retry import step_for
from fogactors.tasks.routes import TaskRoutes
from fogactors.tasks.slot import waiting
from fogactors.tasks.task import TaskCall, TaskDef
from fogactors.tasks.tiers import Tiers
from fogactors.tasks.times import delay_error, longest_s, time_limit_error
from fogactors.tasks.tracing import causation_id, correlation_id, sending
from fogactors.timings import DEFAULT_TIMINGS, Timings
from fogactors.wire.codec import decode, encode
from fogactors.wire.topology import RETRY_STEPS_S, retry_exchange

P = ParamSpec("P")
R = TypeVar("R")

MAX_IN_FLIGHT: Final = 200
"""How many publishes of `submit_many` wait for their confirm at the same time."""
CLOSE_S: Final = 3.0
"""The deadline for closing the reply queue."""
CLOCK_S: Final = 30.0
"""How often the store's clock is read."""
CLOCK_WAIT_S: Final = 1.0
"""The deadline for the first reading, before anything is submitted."""


class Submitter:
    """A client that submits tasks and waits for their results: `async with Submitter(bus, store, tiers) as submitter`.

    Its id is the first part of the id of each task that it submits. From it the store knows whom to notify of a result.

    Args:
        bus: the connection.
        store: the store.
        tiers: all tiers.
        publish_timeout_s: seconds for one publish.
        max_time_limit_s: the largest time limit that a task may have, in seconds.
        idempotency_ttl_s: how long an idempotency key belongs to its task, in seconds.
        result_ttl_s: how long the result of a cancelled task is kept, in seconds.
        now: returns the time of day; by default that of the store.
        routes: the queues of the tasks; by default those of the tiers. Their name scopes the idempotency keys.
        max_body: the largest size of a task in bytes, if it is less than the bus allows.
        history: whether to write to the history that a task is queued.
        timings: internal timeouts and intervals, for tests.
    """

    def __init__(
        self,
        bus: Bus,
        store: Store,
        tiers: Tiers,
        *,
        publish_timeout_s: float = PUBLISH_TIMEOUT_S,
        max_time_limit_s: float = longest_s(),
        idempotency_ttl_s: float = IDEMPOTENCY_TTL_S,
        result_ttl_s: float = RESULT_TTL_S,
        now: Callable[[], datetime] | None = None,
        routes: TaskRoutes | None = None,
        max_body: int | None = None,
        history: bool = False,
        timings: Timings = DEFAULT_TIMINGS,
    ) -> None:
        self.id = secrets.token_hex(8)
        self._bus = bus
        self._store = store
        self._timings = timings
        self._select_tier = lru_cache(tiers.select)
        self._routes = routes or TaskRoutes(tiers.names)
        self._route = lru_cache(self._routes.of)
        self._publish_timeout_s = publish_timeout_s
        self._max_time_limit_s = max_time_limit_s
        self._now = now or store.clock.now
        self._max_body = max_body
        self._history = HistoryWriter(store) if history else None
        self._keys = IdempotencyKeys(store, self._publish, idempotency_ttl_s, self._routes.name, timings)
        self._tracker = Tracker(bus, store, result_ttl_s=result_ttl_s, now=self._now)
        self._advancer = Advancer(bus, store, self._now, result_ttl_s, "submitter", log_event, self._history, timings)
        self._ids = (f"{self.id}-{number:x}" for number in itertools.count(1))
        self._waiting: dict[str, dict[asyncio.Event, anyio.CancelScope]] = {}
        """The waits for each task: the event that wakes one, and the scope that cancels it."""
        self._is_closed = False

    async def __aenter__(self) -> Submitter:
        self._is_closed = False
        with anyio.move_on_after(CLOCK_WAIT_S), suppress(StoreError):  # `_read_clock` asks an unavailable store again
            await self._store.read_clock()
        self._group = OwnedTaskGroup("submitter")
        tasks = await self._group.__aenter__()
        tasks.start_soon(self._listen, name=f"results of {self.id}")
        tasks.start_soon(self._read_clock, name=f"clock of {self.id}")
        tasks.start_soon(self._keys.retry_confirms, name=f"idempotency keys of {self.id}")
        if self._history is not None:
            tasks.start_soon(self._history.run, name=f"history of {self.id}")
        return self

    async def __aexit__(
        self, exc_type: type[BaseException] | None, exc: BaseException | None, tb: TracebackType | None
    ) -> bool | None:
        self._is_closed = True
        for waits in self._waiting.values():  # Otherwise they would poll a closed store until their timeout.
            for scope in waits.values():
                scope.cancel()
        with anyio.move_on_after(CLOSE_S, shield=True):
            await self._tracker.close()
        await self.write_history()
        return await self._group.__aexit__(exc_type, exc, tb)

    async def write_history(self) -> None:
        """Write the records of queued tasks, if the store takes them. Inside of `async with` this is automatic."""
        if self._history is not None:
            await self._history.close()

    @step_decoder(lambda self, stored, call: call.args[0].restore_handle(from_json(stored, str), self))
    async def submit(self, task: TaskDef[P, R], /, *args: P.args, **kwargs: P.kwargs) -> Handle[R]:
        """Publish a call of a task, and return its handle when the broker has confirmed it.

        To set a priority, tier or delay for one call, submit `task.options(...)`. With `options(idempotency_key=...)`
        only the first submit of a key makes a task. Later ones return its handle, whatever their arguments are.

        Args:
            task: the task.
            args: the arguments of its function.
            kwargs: the same, by name.

        Raises:
            TaskArgumentError: the arguments do not fit the function.
            NoTierFits: no tier is large enough.
            TaskDefinitionError: the time limit is too long.
            StoreUnavailable: there is an idempotency key, and the store is unavailable. Nothing was published.
            BusError: what `Bus.publish` raises. Its `unsent` is the message; `resubmit` publishes it with the same id.
        """
        if not isinstance(task, TaskDef):  # pyright: ignore[reportUnnecessaryIsInstance]
            raise TaskDefinitionError(
                f"submit takes a task and then its arguments, not {task!r}; put @task above the function's definition"
            )
        return await self._submit(task.call(*args, **kwargs))

    @step_decoder(lambda self, stored, _: [Handle[Any](each, None, self) for each in from_json(stored, list[str])])
    async def submit_many(self, calls: Iterable[TaskCall[R]]) -> list[Handle[R]]:
        """Publish many calls: `await submitter.submit_many(charge.call(order) for order in orders)`.

        Return their handles in the same order, when the broker has confirmed all of them. A generator is read only as
        fast as its calls are published.

        Raises:
            PartiallySubmitted: some calls were not submitted. Its `handles` are those of the others, its cause is the
                first error of `submit` or of the generator.
        """
        handles: dict[int, Handle[R]] = {}
        errors: list[Exception] = []
        numbered = enumerate(calls)

        async def submit_next() -> None:
            try:
                while not errors and (each := next(numbered, None)) is not None:
                    number, call = each
                    handles[number] = await self._submit(call)
            except Exception as error:
                errors.append(error)

        async with anyio.create_task_group() as group:
            for _ in range(MAX_IN_FLIGHT):
                group.start_soon(submit_next)
        submitted = [handles[number] for number in sorted(handles)]
        if errors:
            raise PartiallySubmitted(
                f"{len(submitted)} tasks were submitted, then: {errors[0]}", submitted
            ) from errors[0]
        return submitted

    async def _submit(self, call: TaskCall[R]) -> Handle[R]:
        task, settings = call.task, call.task.settings
        self._check_name(task)
        message = TaskMessage(
            id=next(self._ids),
            name=task.name,
            args=call.args,
            idempotency_key=task.key_for(call.args),
            unique_s=settings.unique_s,
            **self._times(settings.not_before, settings.delay_s, settings.deadline_s),
            **settings.message_fields(),
        )
        return Handle(await self._send(_correlate(message), settings.deadline_s), task, self, name=task.name)

    def _check_name(self, task: TaskDef[..., Any]) -> None:
        if task.name.startswith("__main__.") and not isinstance(self._bus, MemoryBus):
            raise TaskDefinitionError(
                f"task {task.name}: no executor can import what was typed in or piped; put it into a module, "
                "or give it the name that executors know with @task(name=...)"
            )

    async def submit_raw(
        self,
        name: str,
        args: Raw,
        *,
        tier: str | None = None,
        not_before: datetime | None = None,
        delay_s: float | None = None,
        deadline_s: float | None = None,
        **fields: Any,
    ) -> Handle[Any]:
        """Submit a task by its name, without importing it.

        Args:
            name: the task's name.
            args: its arguments, as a JSON object.
            tier: its tier; by default the smallest that fits.
            not_before: the earliest start.
            delay_s: the same, as seconds from now.
            deadline_s: seconds from now in which the task must start.
            fields: other fields of `TaskMessage`. The definition of the task is not known here, so set its priority and
                retries, too. `task_id` replaces the id that the submitter would choose.

        Raises:
            FogError: what `submit` raises, except for errors that need the task's definition.
        """
        id_ = fields.pop("task_id", None) or next(self._ids)
        times = self._times(not_before, delay_s, deadline_s)
        message = TaskMessage(id=id_, name=name, args=args, tier=tier or "", **times, **fields)
        return Handle(await self._send(_correlate(message), deadline_s), None, self, name=name)

    def _prepare(self, task: TaskMessage) -> TaskMessage:
        """Check that a task can run, and fill in its tier and queue."""
        if (problem := time_limit_error(task.time_limit, self._max_time_limit_s)) is not None:
            raise TaskDefinitionError(f"task {task.name}: {problem}")
        task.tier = self._select_tier(task.tier, task.cpu, task.memory_mb)
        task.origin = self._route(task.priority, task.tier).queue
        return task

    def queue_for(self, priority: Priority, tier: str | None, cpu: float | None, memory_mb: int | None) -> str:
        """Return the queue of a task with these needs. Raises `NoTierFits`."""
        return self._route(priority, self._select_tier(tier, cpu, memory_mb)).queue

    @property
    def flows(self) -> FlowStore:
        """The flows in the store."""
        return self._store.flows

    def submission(self, flow: Flow[R]) -> Submission[R]:
        """Return the submission of a flow, which has not begun."""
        return Submission(flow, next(self._ids), self._step_message, self._advancer)

    def _step_message(self, task: TaskDef[..., Any], args: Raw, id_: str) -> TaskMessage:
        """Return the message of a step, for `Advancer` to publish when its turn comes. Any thread may call this."""
        self._check_name(task)
        settings, now = task.settings, self._now()
        message = TaskMessage(
            id=id_,
            name=task.name,
            args=args,
            created=now,
            not_before=settings.not_before,
            wait_s=settings.delay_s,
            deadline=now + timedelta(seconds=settings.deadline_s) if settings.deadline_s else None,
            **settings.message_fields(),
        )
        return self._prepare(message)

    async def resubmit(self, unsent: Message) -> Handle[Any]:
        """Publish the `unsent` message of a `BusError` again.

        The task keeps its id. If the first publish did arrive, it may run twice, but it has one result. Raises what
        `submit` raises.
        """
        task = decode(unsent.body, TaskMessage, unsent.content_type)
        if task.not_before is not None:
            task.wait_s = _until(task.not_before, self._now())
        task.hops += 1  # so that the executor checks for a result before it runs the task
        return Handle(await self._send(task), None, self, name=task.name)

    def handle(self, task_id: str) -> Handle[Any]:
        """Return a handle of a task that was submitted elsewhere or earlier."""
        return Handle(task_id, None, self)

    async def cancel(self, task_id: str, *, name: str = "") -> Cancellation:
        """Cancel a task, as `Handle.cancel` does. `name`: the task's name, for its result.

        Raises:
            StoreUnavailable: the cancellation could not be stored. The executors were told if possible.
            BusUnavailable: the cancellation is stored, but the executors could not be told.
        """
        return await self._tracker.cancel(task_id, name=name)

    async def where(self, task_id: str) -> TaskStatus:
        """Return the state of a task, as `Handle.status` does.

        Raises:
            StoreUnavailable: no executor has the task, and the store is unavailable.
            BusUnavailable: there is no result, and the executors cannot be asked.
        """
        return await self._tracker.where(task_id)

    async def wait(self, task_id: str, timeout: float) -> TaskResult:
        """Wait for the result of a task. Called in a task, it releases that task's share of its executor meanwhile.

        Args:
            task_id: the task.
            timeout: seconds.

        Raises:
            ResultTimeout: there was no result in time.
            SubmitterClosed: this submitter was closed.
            TaskError: this is a worker process, which cannot wait for tasks.
        """
        return await waiting(lambda: self._wait(task_id, timeout))

    async def _wait(self, task_id: str, timeout: float) -> TaskResult:
        event, unavailable = asyncio.Event(), ""
        waits = self._waiting.setdefault(task_id, {})
        scope = waits[event] = anyio.move_on_after(0 if self._is_closed else timeout)
        try:
            with scope:
                while True:
                    try:
                        result = await self._store.result(task_id)
                        unavailable = ""
                    except StoreError as error:
                        result, unavailable = None, f"; the store is away: {error}"
                    except WireError as error:
                        result, unavailable = None, f"; its record cannot be read: {error}"
                    if result is not None:
                        return result
                    with anyio.move_on_after(self._timings.result_poll_s):
                        await event.wait()
                    event.clear()  # The notification may arrive before a replica of the store has the result.
            if self._is_closed:
                text = "was closed; the task goes on, so ask for it by its id from one that is open"
                raise SubmitterClosed(f"no result of {task_id}: what waited for it {text}")
            raise ResultTimeout(f"no result of {task_id} within {timeout:g} s; it may still run{unavailable}")
        finally:
            del waits[event]
            if not waits:
                del self._waiting[task_id]

    def _times(self, not_before: datetime | None, delay_s: float | None, deadline_s: float | None) -> dict[str, Any]:
        """Return the fields of `TaskMessage` for its creation, its earliest start and its deadline."""
        now, is_shared = self._now(), self._store.clock.is_shared
        if delay_s:
            not_before = now + timedelta(seconds=delay_s)
        times: dict[str, Any] = {"created": now}
        if not_before is not None:
            times["wait_s"] = _until(not_before, now)
            times["not_before"] = not_before if is_shared else None
        if deadline_s:
            times["deadline"] = now + timedelta(seconds=deadline_s) if is_shared else None
        return times

    async def _send(self, task: TaskMessage, deadline_s: float | None = None) -> str:
        """Publish a task and return its id, which is an older one if its idempotency key already has a task."""
        self._prepare(task)
        if task.idempotency_key is not None:
            return await self._keys.publish(task, task.idempotency_key)
        # Without a clock in common with the workers, the broker enforces the deadline.
        await self._publish(task, deadline_s if task.deadline is None and not task.wait_s else None)
        return task.id

    async def _publish(self, task: TaskMessage, expires_s: float | None = None) -> None:
        exchange, key, queue = self._route(task.priority, task.tier)
        level = task.level if self._routes.levels else None
        rest_s = task.wait_s or 0.0
        if rest_s >= RETRY_STEPS_S[0]:
            # Without an AMQP priority: a queue only expires the message at its head, and priorities change the order.
            exchange, key, level = (
                retry_exchange(step_for(rest_s, RETRY_STEPS_S)),
                self._routes.retry_routing_key(queue),
                None,
            )
        with sending(task, queue):
            message = Message(
                encode(task), type="task", correlation_id=task.correlation_id, priority=level, expiration=expires_s
            )
            size = len(message.body)
            if self._max_body is not None and size > self._max_body:
                text = f"task {task.name} has {size} bytes, more than {self._max_body}"
                raise MessageTooLarge(f"{text}; submit a reference to the data instead", unsent=message)
            await self._bus.publish(exchange, key, message, mandatory=True, timeout=self._publish_timeout_s)
        if self._history is not None:
            self._history.add(task, queue, "queued", task.created)

    async def _read_clock(self) -> None:
        """Read the store's clock regularly. Processes with roles do so at each heartbeat, but a client has none."""
        wait_s = CLOCK_S if self._store.clock.is_shared else self._timings.retry_s
        while True:
            await anyio.sleep(wait_s)
            try:
                await self._store.read_clock()
                wait_s = CLOCK_S
            except StoreError:
                wait_s = self._timings.retry_s

    async def _listen(self) -> None:
        while True:
            try:
                async with self._store.listen(done_channel(f"{self.id}-")) as notifications:
                    async for task_ids in notifications:
                        for event in (event for id_ in task_ids.split(" ") for event in self._waiting.get(id_, ())):
                            event.set()
            except StoreError:
                pass  # unavailable, or without permission: the handles poll
            await anyio.sleep(self._timings.retry_s)


def _correlate(task: TaskMessage) -> TaskMessage:
    """Link a new task to the message that is being handled, if any."""
    task.correlation_id = task.correlation_id or correlation_id() or task.id
    task.causation_id = causation_id()
    return task


def _until(not_before: datetime, now: datetime) -> float:
    """Return the seconds until a task may start. Raises `TaskDefinitionError` for more than a year."""
    rest_s = (not_before - now).total_seconds()
    if (problem := delay_error(rest_s)) is not None:
        raise TaskDefinitionError(f"not_before={not_before.isoformat()}: {problem}")
    return max(0.0, rest_s)
