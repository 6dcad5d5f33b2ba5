"""Transfer money between account actors while workers and the store fail, and then audit every account."""

from __future__ import annotations

import itertools
import random
import signal
from collections import Counter
from collections.abc import AsyncGenerator, Awaitable, Callable, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from dataclasses import dataclass, replace
from pathlib import Path

import anyio
import pytest
from redis import RedisError

from fogactors.errors import AskTimeout
from fogactors.features.actors.store import LEASE_S, STEP
from tests.services.replicated import ReplicatedRedis, frozen, replicated_redis, send
from tests.support.deployment import Deployment
from tests.support.fog import Command, Fog, Services
from tests.support.proxy import TcpProxy

pytestmark = [pytest.mark.services, pytest.mark.asyncio, pytest.mark.slow]

ACCOUNTS = [f"account-{number}" for number in range(100)]
CLIENTS = 50
ASKERS = 20
TRANSFER_INTERVAL_S = 0.08
"""The pause between one client's transfers. It keeps the load below what two busy cores can handle."""
FAULT_INTERVAL_S = 2.0
WORKERS = 4
OUTAGE_S = LEASE_S + 2
RECOVERY_S = 120

Fault = Callable[[], Awaitable[None]]


@dataclass
class Worker:
    """A worker process, and the proxies through which it connects."""

    command: Command
    services: Services
    proxies: Sequence[TcpProxy]


@dataclass
class Audit:
    """The accounts that violate each guarantee."""

    wrong_balance: list[str]
    wrong_count: list[str]
    wrong_order: list[str]


class Bank:
    """The clients, the workers and the faults of one run. Each fault is a method that returns after the recovery."""

    def __init__(self, app: Deployment, workers: list[Worker], redis: ReplicatedRedis | None) -> None:
        self._app, self._healthy, self._redis = app, workers, redis
        self._commands = [worker.command for worker in workers]
        self._rng = random.Random(1)
        self._transfers, self._slowest_s = 0, 0.0
        self._balances, self._messages, self._faults = Counter[str](), Counter[str](), Counter[str]()
        self._failover = anyio.Lock()

    async def run(self, faults: Sequence[Fault], transfers: int = 0) -> Audit:
        """Inject each fault once, and repeat the faults until the given number of transfers has been confirmed."""
        started, is_over = anyio.current_time(), anyio.Event()
        async with self._app.service:
            async with anyio.create_task_group() as clients:
                for number in range(CLIENTS):
                    clients.start_soon(self._transfer, f"client-{number}", is_over)
                for key in ACCOUNTS[:ASKERS]:
                    clients.start_soon(self._ask, key, is_over)
                async with anyio.create_task_group() as injected:
                    for index, fault in enumerate(itertools.cycle(faults)):
                        await anyio.sleep(FAULT_INTERVAL_S * self._rng.uniform(0.5, 1.5))
                        if index >= len(faults) and self._transfers >= transfers:
                            break
                        injected.start_soon(fault)
                is_over.set()
            stopped = anyio.current_time()
            await self._audit()  # These asks follow all transfers, so the next ones follow all credits.
            audit = await self._audit()
        lost_leases = sum(command.err.count('"LeaseLost') for command in self._commands)
        print(  # noqa: T201
            f"{self._transfers} transfers in {stopped - started:.0f} s, audit in {anyio.current_time() - stopped:.1f} s"
            f"; faults: {dict(self._faults)}; lost leases: {lost_leases}; slowest ask: {self._slowest_s:.1f} s; "
            f"violations: { ({name: len(keys) for name, keys in vars(audit).items()}) }"
        )
        return audit

    async def _transfer(self, client: str, is_over: anyio.Event) -> None:
        account, numbers, rng = self._app.code.Account, Counter[str](), random.Random(client)
        sources = rng.sample(ACCOUNTS, 4)  # With few sources, a client's messages often share a mailbox.
        while not is_over.is_set():
            source, target, amount = rng.choice(sources), rng.choice(ACCOUNTS), rng.randrange(1, 1000)
            numbers[source] += 1
            # An idempotency key would hide duplicates. None is needed, because the client can always reach the broker.
            await account.ref(source).tell(account.transfer, client, numbers[source], target, amount)
            self._transfers += 1
            self._balances[source] -= amount
            self._balances[target] += amount
            self._messages.update((source, target))
            await anyio.sleep(TRANSFER_INTERVAL_S)

    async def _ask(self, key: str, is_over: anyio.Event) -> None:
        """Measure how long the faults delay an account's replies."""
        account = self._app.code.Account
        while not is_over.is_set():
            started = anyio.current_time()
            with suppress(AskTimeout):
                await account.ref(key).ask(account.audit)
            self._slowest_s = max(self._slowest_s, anyio.current_time() - started)
            await anyio.sleep(0.5)

    async def _audit(self) -> Audit:
        account, found = self._app.code.Account, dict[str, tuple[int, int, int]]()

        async def ask(key: str) -> None:
            while key not in found:
                with suppress(AskTimeout):  # Without fencing, the message itself may be lost.
                    found[key] = await account.ref(key).options(timeout=10).ask(account.audit)

        with anyio.move_on_after(RECOVERY_S):
            async with anyio.create_task_group() as asks:
                for key in ACCOUNTS:
                    asks.start_soon(ask, key)
        assert not set(ACCOUNTS) - set(found), "these accounts did not reply"
        return Audit(
            wrong_balance=[key for key in ACCOUNTS if found[key][0] != self._balances[key]],
            wrong_count=[key for key in ACCOUNTS if found[key][1] != self._messages[key]],
            wrong_order=[key for key in ACCOUNTS if found[key][2]],
        )

    # -- faults

    @asynccontextmanager
    async def _victim(self, fault: str) -> AsyncGenerator[Worker]:
        while len(self._healthy) < 2:  # noqa: ASYNC110 (one worker must remain to take over)
            await anyio.sleep(0.1)
        worker = self._healthy.pop(self._rng.randrange(len(self._healthy)))
        assert worker.command.process.poll() is None, str(worker.command)
        self._faults[fault] += 1
        yield worker
        self._healthy.append(worker)

    async def _replace(self, worker: Worker) -> None:
        [worker.command] = await self._app.workers(1, services=worker.services)
        self._commands.append(worker.command)

    async def kill(self) -> None:
        async with self._victim("kill") as worker:
            worker.command.kill9()
            await self._replace(worker)

    async def terminate(self) -> None:
        async with self._victim("terminate") as worker:
            assert (await worker.command.stop(60)).code == 0, str(worker.command)
            await self._replace(worker)

    async def freeze(self) -> None:
        async with self._victim("freeze") as worker:
            worker.command.signal_all(signal.SIGSTOP)
            await anyio.sleep(OUTAGE_S)
            worker.command.signal_all(signal.SIGCONT)

    async def cut(self) -> None:
        """Drop the replies to a worker's requests for a moment, and then reset its connections."""
        async with self._victim("cut") as worker:
            for proxy in worker.proxies:
                proxy.half_open()
            await anyio.sleep(0.5)
            for proxy in worker.proxies:
                proxy.cut()
                proxy.resume()
            if self._redis is not None:  # Clients get the primary's address from Sentinel, so it cannot have a proxy.
                with suppress(RedisError), anyio.move_on_after(1):
                    primary = await self._redis.primary()
                    await send(primary, "CLIENT", "KILL", "TYPE", "normal")

    async def partition(self) -> None:
        """Delay a worker's traffic for longer than its lease. Requests that have timed out then still arrive."""
        async with self._victim("partition") as worker:
            for proxy in worker.proxies:
                proxy.stall()
            await anyio.sleep(OUTAGE_S)
            for proxy in worker.proxies:
                proxy.resume()

    async def fail_over(self) -> None:
        """Kill or freeze the primary, alternately, until Sentinel has replaced it."""
        redis = self._redis
        assert redis is not None
        if self._failover.locked():
            return

        async def replaced() -> None:
            with anyio.fail_after(RECOVERY_S):
                while await redis.primary() is primary:  # noqa: ASYNC110
                    await anyio.sleep(0.1)

        async with self._failover:
            await redis.wait_until_ready()
            primary = await redis.primary()
            if self._faults["kill primary"] <= self._faults["freeze primary"]:
                self._faults["kill primary"] += 1
                await primary.kill9()
                await replaced()
                await primary.start()
            else:
                self._faults["freeze primary"] += 1
                async with frozen(primary):
                    await replaced()


@asynccontextmanager
async def open_bank(fog: Fog, monkeypatch: pytest.MonkeyPatch, *, has_sentinel: bool) -> AsyncGenerator[Bank]:
    async with AsyncExitStack() as stack:
        app, services, redis, workers = (
            Deployment(fog, Path(__file__).with_name("bank_app.py"), monkeypatch),
            fog.services,
            None,
            list[Worker](),
        )
        if has_sentinel:
            servers = replicated_redis(down_after_s=2, config={"min-replicas-to-write": "1"})
            redis = await stack.enter_async_context(servers)
            services = replace(services, redis_url=redis.url)
            app.connect_to(services)
        for _ in range(WORKERS):
            proxies = [await stack.enter_async_context(TcpProxy.to_url(services.amqp_url))]
            own = replace(services, amqp_url=proxies[0].url)
            if redis is None:
                proxies.append(await stack.enter_async_context(TcpProxy.to_url(services.redis_url)))
                own = replace(own, redis_url=proxies[1].url)
            workers.append(Worker(app.start_worker(services=own), own, proxies))
        for worker in workers:
            await worker.command.line(" is up ", timeout=60)
        yield Bank(app, workers, redis)


CORRECT = Audit([], [], [])


@pytest.mark.parametrize("transfers", [0, pytest.param(100_000, marks=pytest.mark.slow)], ids=["short", "long"])
async def test_balances_and_order_survive_crashes_and_failovers(fog, monkeypatch, transfers):
    async with open_bank(fog, monkeypatch, has_sentinel=True) as bank:
        faults = [bank.freeze, bank.freeze, bank.kill, bank.cut, bank.terminate, bank.kill, bank.fail_over, bank.cut]
        assert await bank.run(faults, transfers) == CORRECT


async def test_balances_and_order_survive_kills_and_freezes(fog, monkeypatch):
    async with open_bank(fog, monkeypatch, has_sentinel=False) as bank:
        assert await bank.run([bank.freeze, bank.kill, bank.freeze, bank.kill], 30_000) == CORRECT


@pytest.mark.also_up
async def test_balances_and_order_survive_partitions_and_lost_replies(fog, monkeypatch):
    async with open_bank(fog, monkeypatch, has_sentinel=False) as bank:
        faults = [bank.partition, bank.cut, bank.kill, bank.freeze, bank.cut, bank.terminate]
        assert await bank.run(faults, 20_000) == CORRECT


async def test_audit_finds_wrong_balances_without_fencing(fog, monkeypatch):
    monkeypatch.setenv("BANK_DISABLES_FENCING", "1")
    monkeypatch.setattr(
        "fogactors.features.actors.store.STEP", STEP
    )  # Restore the script, which the application replaces.
    async with open_bank(fog, monkeypatch, has_sentinel=False) as bank:
        audit = await bank.run([bank.freeze] * 6)
    assert audit.wrong_balance
    assert audit.wrong_order
