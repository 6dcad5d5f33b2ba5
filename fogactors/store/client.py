"""The store on Redis 8.

| key | type | content |
|---|---|---|
| `fog:result:<task id>` | string | JSON of a `TaskResult` |
| `fog:attempt:<generation>:<task id>` | string | the last attempt that has begun |
| `fog:attempt:starts:<generation>:<task id>` | set | its unfinished starts |
| `fog:cancelled` | sorted set | `<generation>:<task id>` by expiry time |
| `fog:once:<key>` | string | the task that holds an idempotency key |
| a lease's name, `fog:fence:<name>` | string | its owner; its fencing token |
| a group's name, such as `fog:paused` | set | its members |
| `fog:beat:<node>:<role>`, listed in `fog:beats` | string | JSON of a `Heartbeat` |
| `rabbitmq:node:<node>:heartbeat` | string | the last heartbeat of a RabbitMQ node, as a Unix time |
| `fog:flow:*` | | the flows, see `redis_flows.py` |
| `fog:dlq:*` | | the index of the dead letters, see `redis_letters.py` |
| `fog:schedule:*` | | the schedules, see `schedules.py` |
| `fog:limit:*` | | the limits of tasks, see `limits.py` |
| `fog:steps:<task id>` | hash | the results of its steps by name |
| `fog:history:*` | | the history of the tasks, see `history.py` |

Redis must not evict keys (`maxmemory-policy noeviction`).
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, Callable, Generator, Sequence
from contextlib import asynccontextmanager, contextmanager, suppress
from functools import cache
from typing import Any, Final, cast

import anyio
import redis
import redis.asyncio
from redis.asyncio.client import PubSub
from redis.asyncio.retry import Retry as AsyncRetry
from redis.backoff import ExponentialBackoff
from redis.exceptions import (
    AuthenticationError,
    ConnectionError,  # noqa: A004
    MasterDownError,
    NoPermissionError,
    ReadOnlyError,
    RedisError,
)
from redis.retry import Retry

from fogactors.errors import LeaseLost, StoreRejected, StoreUnavailable, WireError
from fogactors.messages import Heartbeat, TaskResult
from fogactors.store import scripts
from fogactors.store.clock import Clock, clock_of
from fogactors.store.dlq import LetterIndex
from fogactors.store.flows import FlowStore
from fogactors.store.history import RedisHistory
from fogactors.store.limits import RedisLimits
from fogactors.store.redis_flows import RedisFlows
from fogactors.store.redis_letters import RedisLetters
from fogactors.store.schedules import RedisSchedules
from fogactors.store.steps import RedisSteps
from fogactors.store.types import (
    CANCEL_KEEP_S,
    CLUSTER_MEMBERS,
    CLUSTER_WATCH,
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

CONNECT_TIMEOUT_S: Final = 1.0
ANSWER_TIMEOUT_S: Final = 2.0
CALL_TIMEOUT_S: Final = 3.0
"""Seconds for one method in all: the wait for a connection, the login, the answer, and a retry."""

RETRIES: Final = 1
"""Retries of redis-py: a pooled connection may be dead without knowing it."""
RETRY_AFTER: Final = (ConnectionError, ReadOnlyError, MasterDownError)
"""Errors after which redis-py opens a new connection and retries. After a failover the old master is a replica that
refuses writes, and the host name leads to the new one. Timeouts are not retried: a store that is unavailable would only
look slow."""
CONNECTIONS: Final = 16
"""Simultaneous requests. Redis handles one at a time, so more would only wait there; and redis-py raises at 100."""

BEATS: Final = "fog:beats"
CANCELLED: Final = "fog:cancelled"
CANCELLED_BATCH: Final = 2000
"""Cancellations per request, so that none blocks the store for long."""

POLL_S: Final = 1.0
"""Seconds after which a waiting listener checks whether it is closed."""
SILENCE_S: Final = 3.0
"""Seconds without even an answer to a ping, after which a listener has lost the store."""


class RedisStore:
    """A client of the store. Implements `Store`, which describes the methods.

    All methods raise `StoreRejected` for errors that waiting does not fix: a wrong password or a missing permission.

    Args:
        url: `redis://user:password@host:6379/0`.
        name: shown in Redis' list of clients.
    """

    def __init__(self, url: str, *, name: str = "fogactors") -> None:
        self._url = url
        self._name = name
        # redis-py types the answers of its asynchronous client as both synchronous and asynchronous.
        self._client: Any = redis.asyncio.Redis.from_url(url, **_options(name, AsyncRetry))  # pyright: ignore[reportUnknownMemberType]
        self._script: Callable[[str], Any] = cache(self._client.register_script)
        self._slots = anyio.Semaphore(CONNECTIONS)
        self._closed = False
        self._subscriptions: set[_Notices] = set()
        self.flows: FlowStore = RedisFlows(self._run)
        self._letters = RedisLetters(self._run)
        self.schedules = RedisSchedules(self._run)
        self.limits = RedisLimits(self._run)
        self.steps = RedisSteps(self._run)
        self.history = RedisHistory(self._run)
        self._clock = clock_of(url)

    async def open(self, timeout: float = 10.0) -> None:
        self._closed = False
        try:
            with anyio.fail_after(timeout):
                async with self._reach("connect to Redis"):
                    await self._read_clock()
        except TimeoutError:
            raise StoreUnavailable(f"Redis did not answer within {timeout:g} s") from None

    async def close(self) -> None:
        self._closed = True
        for notices in self._subscriptions:
            notices.closed = True
        with anyio.move_on_after(ANSWER_TIMEOUT_S), _translated("disconnect from Redis"):
            await self._client.aclose()

    @property
    def clock(self) -> Clock:
        return self._clock

    async def read_clock(self) -> None:
        async with self._reach("read the clock of Redis"):
            await self._read_clock()

    async def _read_clock(self) -> None:
        asked = Clock.steady()
        seconds, micros = await self._client.time()
        self._clock.measured(seconds + micros / 1e6, asked)

    async def check_writable(self) -> None:
        async with self._reach("write to Redis"):
            # The key never exists, so this changes nothing. But Redis refuses it whenever it would refuse a write.
            await self._client.set("fog:beat:", b"", xx=True)

    async def describe(self) -> dict[str, Any]:
        """Return what Redis says of itself, by the names of its command `INFO`, and its setting `appendfsync`.

        What this user may not ask for is missing.
        """
        found: dict[str, Any] = {}
        with suppress(StoreRejected):
            async with self._reach("describe Redis"):
                found |= await self._client.info()
        with suppress(StoreRejected):
            async with self._reach("read the settings of Redis"):
                found |= await self._client.config_get("appendfsync")
        return found

    # -- results and cancellations

    async def record(self, result: TaskResult, *, ttl_s: float = RESULT_TTL_S) -> Recorded:
        task_id = result.task_id
        keys = [_result_key(task_id), _attempt_key(result.generation, task_id)]
        args = [encode(result), result.generation, _ms(ttl_s), done_channel(task_id), task_id]
        return "recorded" if await self._run("record a result", scripts.RECORD, keys, args) else "duplicate"

    async def record_new(self, results: Sequence[TaskResult], *, ttl_s: float = RESULT_TTL_S) -> list[int]:
        ended: dict[str, list[str]] = {}
        for each in results:
            ended.setdefault(done_channel(each.task_id), []).append(each.task_id)
        notices = [text for channel, ids in ended.items() for text in (channel, " ".join(ids))]
        keys = [_result_key(each.task_id) for each in results]
        args = [_ms(ttl_s), *map(encode, results), *notices]
        return [at - 1 for at in await self._run("record results", scripts.RECORD_NEW, keys, args)]

    async def result(self, task_id: str) -> TaskResult | None:
        async with self._reach("read a result"):
            body: bytes | None = await self._client.get(_result_key(task_id))
        return None if body is None else decode(body, TaskResult)

    async def cancel(
        self, result: TaskResult, *, ttl_s: float = RESULT_TTL_S, keep_s: float = CANCEL_KEEP_S
    ) -> TaskResult:
        task_id = result.task_id
        standing = await self._run(
            "cancel a task",
            scripts.CANCEL,
            [_result_key(task_id), CANCELLED, _attempt_key(result.generation, task_id)],
            [encode(result), result.generation, _ms(ttl_s), done_channel(task_id), task_id, _ms(keep_s)],
        )
        return decode(standing, TaskResult)

    async def cancelled(self) -> dict[str, int]:
        found: dict[str, int] = {}
        cursor = "0"
        while True:
            args = [cursor, CANCELLED_BATCH]
            cursor, members = await self._run("read the cancellations", scripts.CANCELLED, [CANCELLED], args)
            for member in members:
                generation, _, task_id = member.decode(errors="replace").partition(":")
                if generation.isdecimal() and task_id:
                    found[task_id] = max(int(generation), found.get(task_id, 0))
            if int(cursor) == 0:
                return found

    # -- idempotency keys

    async def claim(self, key: str, task_id: str, *, ttl_s: float) -> Claim:
        held = await self._run("claim an idempotency key", scripts.CLAIM, [_once(key)], [task_id, _ms(ttl_s)])
        state, _, holder = held.decode().partition(":")
        return Claim(holder, confirmed=state == "c")

    async def confirm(self, key: str, task_id: str, *, ttl_s: float) -> None:
        await self._run("confirm an idempotency key", scripts.CONFIRM, [_once(key)], [task_id, _ms(ttl_s)])

    # -- attempts

    async def begin(self, start: AttemptStart, *, ttl_s: float) -> int:
        keys = [_attempt_key(start.generation, start.task_id), _result_key(start.task_id), _starts_key(start)]
        args = [start.attempt, start.mark, start.hops, _ms(ttl_s), start.generation, start.start]
        return int(await self._run("begin an attempt", scripts.BEGIN, keys, args))

    async def release_start(self, start: AttemptStart) -> None:
        async with self._reach("release the start of an attempt"):
            await self._client.srem(_starts_key(start), start.start)

    @property
    def letters(self) -> LetterIndex:
        return self._letters

    # -- notices

    async def notify(self, channel: str, payload: str) -> None:
        async with self._reach("notify"):
            await self._client.publish(channel, payload)

    @asynccontextmanager
    async def listen(self, channel: str) -> AsyncGenerator[Notices]:
        pubsub = self._client.pubsub()
        notices = _Notices(pubsub)
        self._subscriptions.add(notices)
        try:
            async with self._reach("listen"):
                await pubsub.subscribe(channel)
                await _wait_subscribed(pubsub)
            yield notices
        finally:
            self._subscriptions.discard(notices)
            notices.closed = True
            with anyio.move_on_after(ANSWER_TIMEOUT_S, shield=True), _ignore_errors():
                await pubsub.aclose()

    # -- leases

    async def acquire(self, name: str, owner: str, ttl_s: float) -> Lease | None:
        token = await self._run("acquire a lease", scripts.ACQUIRE, [name, _fence(name)], [owner, _ms(ttl_s)])
        return Lease(name, owner, int(token), ttl_s) if token else None

    async def renew(self, lease: Lease) -> None:
        args = [lease.owner, lease.token, _ms(lease.ttl_s)]
        if not await self._run("renew a lease", scripts.RENEW, [lease.name, _fence(lease.name)], args):
            raise _lost(lease)

    async def release(self, lease: Lease) -> None:
        keys, args = [lease.name, _fence(lease.name)], [lease.owner, lease.token]
        await self._run("release a lease", scripts.RELEASE, keys, args)

    async def holder(self, name: str) -> str | None:
        async with self._reach("read a lease"):
            owner: bytes | None = await self._client.get(name)
        return None if owner is None else owner.decode()

    # -- groups and heartbeats

    async def join(self, group: str, member: str) -> None:
        async with self._reach("join a group"):
            await self._client.sadd(group, member)

    async def leave(self, group: str, member: str) -> None:
        async with self._reach("leave a group"):
            await self._client.srem(group, member)

    async def members(self, group: str) -> frozenset[str]:
        async with self._reach("read a group"):
            found: set[bytes] = await self._client.smembers(group)
        return frozenset(member.decode() for member in found)

    async def beats(self) -> list[Heartbeat]:
        async with self._reach("read the beats"):
            keys: list[bytes] = sorted(await self._client.smembers(BEATS))
            bodies: list[bytes | None] = await self._client.mget(keys) if keys else []
            gone = [key for key, body in zip(keys, bodies, strict=True) if body is None]
            if gone:
                await self._client.srem(BEATS, *gone)
        found: list[Heartbeat] = []
        for body in bodies:
            try:
                if body is not None:
                    found.append(decode(body, Heartbeat))
            except WireError:
                continue  # written by another program; an unreadable heartbeat is none
        return sorted(found, key=lambda beat: (beat.node, beat.role))

    def beat_writer(self) -> BeatWriter:
        return _BeatWriter(self._url, self._name, self._clock)

    async def expire_members(self, lease: Lease, watched_s: float) -> list[str]:
        keys = [CLUSTER_MEMBERS, lease.name, _fence(lease.name), CLUSTER_WATCH]
        args = [lease.owner, lease.token, round(watched_s * 1000)]
        dead = await self._run("expire members", scripts.EXPIRE_MEMBERS, keys, args)
        if dead is None:
            raise _lost(lease)
        return sorted(node.decode() for node in dead)

    # -- requests

    @asynccontextmanager
    async def _reach(self, what: str) -> AsyncGenerator[None]:
        """Wait for a free connection, and limit the time of the request. `what` is for errors."""
        with self._bounded(what):
            async with self._slots:
                yield

    @contextmanager
    def _bounded(self, what: str) -> Generator[None]:
        if self._closed:  # redis-py would connect again
            raise StoreUnavailable(f"{what}: this client is closed")
        with _in_time(what), _translated(what):
            yield

    async def _run(self, what: str, script: str, keys: list[str], args: list[Any]) -> Any:
        async with self._reach(what):
            return await self._script(script)(keys=keys, args=args)


class _Notices:
    """A subscription. Implements `Notices`.

    redis-py subscribes again after a broken connection. It does not notice one that died silently, so we send pings.
    """

    def __init__(self, pubsub: PubSub) -> None:
        self.closed = False
        self._pubsub = pubsub
        self._heard_at = anyio.current_time()

    def __aiter__(self) -> _Notices:
        return self

    async def __anext__(self) -> str:
        self._heard_at = anyio.current_time()  # the time between two calls is no silence
        while not self.closed:
            with _in_time("listen"), _translated("listen"):
                message = await _next(self._pubsub)
                if message is None:
                    await self._ping()
            if message is not None:
                self._heard_at = anyio.current_time()
                if message["type"] == "message":
                    return cast("bytes", message["data"]).decode()
        raise StopAsyncIteration

    async def _ping(self) -> None:
        silent_s = anyio.current_time() - self._heard_at
        if silent_s > SILENCE_S:
            raise StoreUnavailable(f"listen: nothing came from Redis for {silent_s:.1f} s")
        await self._pubsub.ping()  # pyright: ignore[reportUnknownMemberType]


async def _next(pubsub: PubSub) -> dict[str, Any] | None:
    return await pubsub.get_message(timeout=POLL_S)  # pyright: ignore[reportUnknownMemberType, reportUnknownVariableType]


async def _wait_subscribed(pubsub: PubSub) -> None:
    with anyio.fail_after(ANSWER_TIMEOUT_S):
        while True:
            message = await _next(pubsub)
            if message is not None and message["type"] == "subscribe":
                return


class _BeatWriter:
    """A blocking client for the heartbeat thread. Implements `BeatWriter`."""

    def __init__(self, url: str, name: str, clock: Clock) -> None:
        self._clock = clock
        self._closed = False
        self._client: Any = redis.Redis.from_url(url, **_options(f"{name}-beat", Retry))  # pyright: ignore[reportUnknownMemberType]

    def read_clock(self) -> None:
        with self._reach("read the clock of Redis"):
            asked = Clock.steady()
            seconds, micros = self._client.time()
            self._clock.measured(seconds + micros / 1e6, asked)

    def write(self, beat: Heartbeat, ttl_s: float) -> None:
        key = _beat_key(beat)
        with self._reach("write a beat"), self._client.pipeline(transaction=True) as pipe:
            pipe.set(key, encode(beat), px=_ms(ttl_s))
            pipe.sadd(BEATS, key)
            pipe.execute()

    def broker_beat(self, node: str, ttl_s: float) -> None:
        with self._reach("write a broker's beat"):
            self._client.register_script(scripts.BROKER_BEAT)(keys=[_broker_key(node)], args=[_ms(ttl_s)])

    def withdraw(self, beat: Heartbeat) -> None:
        key = _beat_key(beat)
        with self._reach("withdraw a beat"):
            if self._client.get(key) == encode(beat):
                self._client.delete(key)

    def close(self) -> None:
        self._closed = True
        self._client.close()

    @contextmanager
    def _reach(self, what: str) -> Generator[None]:
        if self._closed:  # redis-py would connect again
            raise StoreUnavailable(f"{what}: this writer is closed")
        with _translated(what):
            yield


def _options(name: str, retry: type[AsyncRetry | Retry]) -> dict[str, Any]:
    return {
        "client_name": name,
        "driver_info": None,  # The ACL cannot allow CLIENT SETINFO, because Redis 7.0 rejects unknown commands there.
        "socket_connect_timeout": CONNECT_TIMEOUT_S,
        "socket_timeout": ANSWER_TIMEOUT_S,
        "retry": retry(ExponentialBackoff(cap=0.1, base=0.05), RETRIES, supported_errors=RETRY_AFTER),
    }


@contextmanager
def _translated(what: str) -> Generator[None]:
    """Raise the errors of redis-py as `StoreRejected` or `StoreUnavailable`, with `what` was attempted."""
    try:
        yield
    except (AuthenticationError, NoPermissionError) as error:
        raise StoreRejected(f"{what}: Redis refuses: {error}") from error
    except (RedisError, OSError) as error:
        if "CERTIFICATE_VERIFY_FAILED" in str(error):
            raise StoreRejected(f"{what}: Redis shows a certificate that is not trusted: {error}") from error
        if "NOPERM" in str(error) or "ACL failure" in str(error):  # from a script it is a plain ResponseError
            raise StoreRejected(f"{what}: Redis refuses: {error}") from error
        raise StoreUnavailable(f"{what}: {type(error).__name__}: {error}") from error
    except RuntimeError as error:
        if not _is_closed_transport(error):
            raise
        raise StoreUnavailable(f"{what}: the connection to Redis was closed") from error


@contextmanager
def _in_time(what: str) -> Generator[None]:
    try:
        with anyio.fail_after(CALL_TIMEOUT_S):
            yield
    except TimeoutError:
        raise StoreUnavailable(f"{what}: Redis did not answer within {CALL_TIMEOUT_S:g} s") from None


@contextmanager
def _ignore_errors() -> Generator[None]:
    """Ignore connection errors while closing."""
    try:
        yield
    except (RedisError, OSError):
        return
    except RuntimeError as error:
        if not _is_closed_transport(error):
            raise


def _is_closed_transport(error: RuntimeError) -> bool:
    """Return whether uvloop refused a write on a closed connection. redis-py does not translate this error."""
    return "the handler is closed" in str(error)


def _result_key(task_id: str) -> str:
    return f"fog:result:{task_id}"


def _attempt_key(generation: int, task_id: str) -> str:
    return f"fog:attempt:{generation}:{task_id}"


def _starts_key(start: AttemptStart) -> str:
    return f"fog:attempt:starts:{start.generation}:{start.task_id}"


def _beat_key(beat: Heartbeat) -> str:
    return f"fog:beat:{beat.node}:{beat.role}"


def _broker_key(node: str) -> str:
    return f"rabbitmq:node:{node}:heartbeat"


def _once(key: str) -> str:
    return f"fog:once:{key}"


def _fence(name: str) -> str:
    return f"fog:fence:{name}"


def _ms(seconds: float) -> int:
    return max(1, int(seconds * 1000))


def _lost(lease: Lease) -> LeaseLost:
    return LeaseLost(f"lease {lease.name!r} of {lease.owner!r} is held by another, or it has run out")
