"""Functions that create store clients, and a stand-in for task queues that have no store."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final, overload

import anyio
from anyio.lowlevel import RunVar

from fogactors.bus.embedded.registry import per_loop
from fogactors.errors import ConfigError
from fogactors.store.attempts import UNCOUNTED, AttemptStart, Starts
from fogactors.store.client import Store
from fogactors.store.clock import Clock
from fogactors.store.embedded.keyspace import Keyspace
from fogactors.store.embedded.local import LocalTransport
from fogactors.store.idempotency import Claim, KeyRequest
from fogactors.store.results import CANCEL_KEEP_S, RESULT_TTL_S, Recorded
from fogactors.store.statuses import StatusStore, StatusUpdate
from fogactors.timings import DEFAULT_TIMINGS, Timings
from fogactors.wire.messages import TaskResult
from fogactors.wire.url import MEMORY, is_redis_url, with_quoted_login

CLOSE_S: Final = 3.0
NO_STORE: Final = "the task queue has no store; pass store='redis://...' or the URL of `fogactors up`"

_keyspaces: RunVar[dict[str, Keyspace]] = RunVar("fogactors embedded stores")


def embedded_store(url: str = MEMORY) -> Keyspace:
    """Return the keyspace for a `memory://` URL in the running event loop."""
    return per_loop(_keyspaces).setdefault(url, Keyspace())


def register_keyspace(url: str, keyspace: Keyspace) -> None:
    """Register an existing keyspace under a `memory://` URL for the running event loop."""
    per_loop(_keyspaces)[url] = keyspace


def local_store(keyspace: Keyspace, clock: Clock | None = None) -> Store:
    """Return a client for an in-process keyspace. The client uses the system clock by default."""
    return Store(LocalTransport(keyspace, clock or Clock(is_shared=True, timeline=lambda: keyspace.timeline)))


@overload
def create_store(url: str, name: str, timings: Timings = ...) -> Store: ...
@overload
def create_store(url: str | None, name: str, timings: Timings = ...) -> Store | None: ...
def create_store(url: str | None, name: str, timings: Timings = DEFAULT_TIMINGS) -> Store | None:
    """Return a store client that connects on first use. Raises `ConfigError` if the URL is invalid."""
    if url is None:
        return None
    if url.startswith(MEMORY):
        return local_store(embedded_store(url))
    if url.startswith("amqp://"):  # `fogactors up` serves its broker and its store on one port.
        from fogactors.store.embedded.remote import RemoteTransport

        return Store(RemoteTransport(url))
    if not is_redis_url(url):
        schemes = "redis://, rediss://, redis+sentinel://, valkey://, unix://, amqp:// or memory://"
        raise ConfigError(f"{name}: the store URL must start with {schemes}")
    from fogactors.store.redis import RedisTransport  # Imported late because redis-py is slow to import.

    try:
        return Store(RedisTransport(with_quoted_login(url), name, timings))
    except ConfigError as error:
        raise ConfigError(f"{name}: invalid store URL: {error}") from None
    except ValueError:  # The original message could contain the password.
        raise ConfigError(f"{name}: invalid store URL; expected redis://user:password@host:port/0") from None


async def close_store(store: Store) -> None:
    """Close a client, waiting at most 3 seconds."""
    with anyio.move_on_after(CLOSE_S, shield=True):
        await store.close()


class _NoStatuses(StatusStore):
    async def update(self, updates: Sequence[StatusUpdate], ttl_s: float) -> None:
        pass

    async def get(self, task_id: str) -> bytes | None:
        raise ConfigError(NO_STORE)


class Storeless(Store):
    """A stand-in for task queues that are configured without a store.

    It records nothing, and raises an error if the caller tries to cancel a task or use an idempotency key.
    """

    def __init__(self, name: str) -> None:
        super().__init__(LocalTransport(Keyspace(), Clock()))
        self.statuses = _NoStatuses(self.transport)
        self._name = name

    async def record(
        self, result: TaskResult, *, ttl_s: float = RESULT_TTL_S, can_wait: bool = False, is_provisional: bool = False
    ) -> Recorded:
        return "recorded"

    async def record_new(
        self, results: Sequence[TaskResult], *, registered: Sequence[TaskResult] = (), ttl_s: float = RESULT_TTL_S
    ) -> list[int]:
        return []

    async def start_attempt(self, start: AttemptStart, *, ttl_s: float) -> int:
        return UNCOUNTED

    async def release_start(self, start: AttemptStart) -> None:
        pass

    async def count_starts(self, start: AttemptStart) -> Starts:
        return Starts(has_started=False, unreleased=UNCOUNTED)

    async def cancel(
        self, result: TaskResult, *, ttl_s: float = RESULT_TTL_S, keep_s: float = CANCEL_KEEP_S
    ) -> TaskResult:
        raise ConfigError(f"{self._name}: cannot cancel a task because {NO_STORE}")

    async def claim_many(self, requests: Sequence[KeyRequest]) -> list[Claim]:
        raise ConfigError(f"{self._name}: cannot use idempotency_key because {NO_STORE}")
