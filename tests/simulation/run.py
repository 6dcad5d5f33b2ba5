"""One run: start the system, apply load and faults, wait until all work has finished, and check the invariants."""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Coroutine
from contextlib import nullcontext
from contextvars import Context
from dataclasses import dataclass
from functools import partial
from typing import Any
from unittest.mock import patch

import anyio

from fogactors import Settings
from fogactors.embedded.store.remote import RemoteTransport
from fogactors.errors import FogError
from fogactors.features.limits.store import TASKS as LIMITED_TASKS
from fogactors.ops.dlq import Operator, Selection
from fogactors.payloads.index import SWEPT_S, PayloadIndex
from fogactors.runtime.connect import Clients, connect
from fogactors.store.pending import PendingStore
from fogactors.testing import DeadLetters
from fogactors.util.timings import Timings
from fogactors.wire.messages import DeadLetter
from fogactors.wire.sites import ingress
from fogactors.wire.topology import DLQ, DLQ_COPY
from tests.simulation.app import DAY_S, SITE
from tests.simulation.faults import SLOW_SERVICE_S, Nemesis
from tests.simulation.history import Violation
from tests.simulation.invariants import Guarantee, check_history
from tests.simulation.month import pass_months
from tests.simulation.plan import Plan
from tests.simulation.system import CLIENTS, REAPER, Role, System
from tests.simulation.workload import ACCOUNTS, FEATURES, ChangedTask, Client, FinalState, Operation, Probe, retry
from tests.simulation.world import Process

SETTLE_S = 600.0
"""The time limit for all work to finish after the last fault. A sweep must also empty the backup queue."""
SLOWDOWN_S = 12.0
RECOVERED_S = (10.0, 15.0)
"""The period after a slowdown in which at least half as many operations must finish as start."""
PROBE_INTERVAL_S = 0.25
REVIEW_S = 25
HOLDER_CHECK_S = 600
WORK_QUEUES = ("work.", "due.", "retry.", "events.", "rpc.", "results.pending")


@dataclass(frozen=True)
class Report:
    """The result of one run.

    Attributes:
        trace: The hash of all network traffic.
        timeline: The whole timeline if it was requested. Otherwise, the part that concerns the first violation.
    """

    plan: Plan
    trace: str
    simulated_s: float
    cpu_s: float
    operations: int
    faults: int
    violations: list[Violation]
    timeline: list[str]


def simulate(plan: Plan, *, has_timeline: bool = False) -> Report:
    """Run a plan. Call this only once in an OS process, because the simulated processes are never cleaned up."""
    started, run = time.process_time(), _Run(plan)
    history, world = run.history, run.system.world
    logger = logging.getLogger("fogactors")
    logger.handlers, logger.propagate = [history], False
    logger.setLevel(logging.INFO)
    main = run.system.spawn("simulation").start(run.main())
    violations = history.violations
    with (
        run.system.up.directory if run.system.up else nullcontext(),
        run.system.caches,
        patch("fogactors.payloads.cache._open", run.system.local_cache),
        patch("fogactors.tasks.run.devices.machine_unit", run.system.device),
        # Delete idle payloads at once, so that deletions race with faults and with new uploads of the same payloads.
        patch.object(Settings, "timings", Timings(payload_idle_s=0.0, horizon_s=5.0)),
        patch.object(Clients, "read_backlogs", lambda _: run.system.read_backlogs()),
        # Without a journal, the store can stand in for either a single Redis server or a replicated one.
        patch.object(RemoteTransport, "publishes_after_commit", not run.system.up and plan.seed % 2 == 1),
    ):
        world.run_until(lambda: violations or main.done())
    if not violations:
        main.result()
    return Report(
        plan=plan,
        trace=run.system.network.trace.hexdigest()[:16],
        simulated_s=world.elapsed_s,
        cpu_s=time.process_time() - started,
        operations=len(run.operations),
        faults=run.nemesis.count,
        violations=violations,
        timeline=history.timeline() if has_timeline else history.timeline(violations[0].job) if violations else [],
    )


class _Run:
    def __init__(self, plan: Plan) -> None:
        self.plan, self.system = plan, System(plan)
        self.history, self.nemesis = self.system.history, Nemesis(self.system)
        self.operations: dict[Operation, asyncio.Task[None]] = {}
        self._clients: dict[Process, Client] = {}

    async def main(self) -> None:
        system, history = self.system, self.history
        async with asyncio.TaskGroup() as background:
            orchestrator = background.create_task(system.run())
            await self._start()
            loads = [_call(process, self._apply_load(client)) for process, client in self._clients.items()]
            await asyncio.gather(self.nemesis.run(), *loads)
            history.add("fault", "", "all faults are over")
            if "slowdown" in self.plan.faults:
                await self._check_recovery()
            await self._settle_and_verify()
            if "month" in self.plan.faults and not history.violations:
                process, client = next(iter(self._clients.items()))
                await pass_months(client, partial(_call, process))
            orchestrator.cancel()
        await asyncio.gather(*(role.terminate() for role in system.roles.values()))
        if ("payloads" in self.plan.features or "month" in self.plan.faults) and not history.violations:
            await self._check_cleanup()

    async def _check_cleanup(self) -> None:
        """Remove all work, skip a month in the store, and check that the reaper deletes the data that the work needed.

        The first round makes the reaper adopt the copies of interrupted deletions, and the second lets them expire.
        A task that failed at the site has no central dead letter. Its holder is released at the second check after the
        horizon has passed its review time, and the checks of an old holder are `HOLDER_CHECK_S` apart.
        """
        reaper = Role(self.system, REAPER)
        await asyncio.sleep(5)
        await _call(next(iter(self._clients)), self._remove_work())
        for skipped_s in (30 * DAY_S, 30 * DAY_S, HOLDER_CHECK_S):
            await self._wait_for_review()
            self.system.keyspace._epoch += skipped_s
        await self._wait_for_review()
        await reaper.terminate()
        left = self.system.stored_payloads()
        self.history.require(not left, Guarantee.PAYLOAD_CLEANUP, "", f"{len(left)} remain, such as {left[:3]}")
        left = self.system.pending_data()
        self.history.require(not left, Guarantee.RECLAIMED_DATA, "", f"{len(left)} remain, such as {left[:3]}")

    async def _wait_for_review(self) -> None:
        """Give the reaper `REVIEW_S` without a compaction. Its copy of the dead letters may still need their data."""
        quiet_s = 0
        with anyio.fail_after(SETTLE_S):
            while quiet_s < REVIEW_S:
                await asyncio.sleep(1)
                quiet_s = 0 if DLQ_COPY in self.system.broker.depths() else quiet_s + 1

    async def _remove_work(self) -> None:
        """Purge the queues as the broker's tools would, purge the dead letters, and cancel a mistyped ID."""
        system = self.system
        await retry(self._clients[system.world.current].app.service.handle("mistyped").cancel)
        async with connect(system.settings(system.world.current), "cleanup") as clients:
            bus = await clients.open_bus()
            for queue in system.broker.depths():
                if queue.startswith("work."):
                    await bus.purge(queue)
            await Operator(bus, clients.store).purge(Selection())
            if ingress(SITE) in system.broker.depths():
                await bus.delete(ingress(SITE))
            await clients.store.sites.remove(SITE)
            # The workers have stopped too soon after the last upload to prove that no row was committed later.
            swept_at = await PendingStore(clients.store.transport).now_ms() / 1000 + SWEPT_S
            await PayloadIndex(clients.store).mark_outbox("shop", "swept", swept_at)

    async def _start(self) -> None:
        """Wait until the workers have declared their queues and the schedule, and then connect the clients."""
        with anyio.fail_after(SETTLE_S):
            while not (self.system.roles and all(role.is_ready for role in self.system.roles.values())):  # noqa: ASYNC110
                await asyncio.sleep(0.1)
            for node in CLIENTS:
                process = self.system.spawn(node)
                settings = self.system.settings(process)
                app = self.system.application(2, url=settings.bus.url, store=settings.store.url)
                await _call(process, app.service.__aenter__())
                if self.system.has_site:
                    await _call(process, self.system.enroll_site())
                    await _call(process, app.cams.__aenter__())
                self._clients[process] = Client(self.system, app)

    async def _apply_load(self, client: Client) -> None:
        node, loop = self.system.world.current.node, asyncio.get_running_loop()
        rng, end = self.system.world.rng(node), loop.time() + self.plan.seconds
        features = [FEATURES[name] for name in self.plan.features] + [(ChangedTask,)] * ("deploy" in self.plan.faults)
        while loop.time() < end:
            job = f"{node}/{len(self.operations)}"
            operation = rng.choice(rng.choice(features))(client, job, self.system.world.rng(job))
            self.operations[operation] = loop.create_task(self._perform(operation))
            await asyncio.sleep(rng.expovariate(self.plan.rate / len(CLIENTS)))

    async def _perform(self, operation: Operation) -> None:
        operation.log(f"{type(operation).__name__} started")
        try:
            await operation.run()
        except FogError as error:
            operation.log(f"not confirmed: {error!r}")
        except Exception as error:
            self.system.report(error)

    async def _check_recovery(self) -> None:
        """Overload a server once more, without other faults or a backlog, and check that the throughput returns."""
        world = self.system.world
        with anyio.move_on_after(SETTLE_S):
            await self._settle(world.elapsed_s)
        start, end = (world.elapsed_s + SLOWDOWN_S + after_s for after_s in RECOVERED_S)
        probes: list[Probe] = []

        async def apply_load(client: Client) -> None:
            while world.elapsed_s < end:
                job = f"{world.current.node}/{len(self.operations)}"
                probes.append(probe := Probe(client, job, world.rng(job)))
                self.operations[probe] = asyncio.create_task(self._perform(probe))
                await asyncio.sleep(PROBE_INTERVAL_S)

        server = world.rng("recovery").choice(("store", "store", "broker"))
        process, client = next(iter(self._clients.items()))
        slowdown = self.nemesis.slow_down(server, max(SLOW_SERVICE_S), SLOWDOWN_S)
        await asyncio.gather(slowdown, _call(process, apply_load(client)))

        started = [probe for probe in probes if probe.started >= start]
        finished = [probe for probe in started if probe.result is not None]
        detail = f"{len(finished)} of the {len(started)} operations from {RECOVERED_S[0]:g} s after a slowdown finished"
        self.history.require(2 * len(finished) >= len(started), Guarantee.RECOVERS, "", detail)

    async def _settle(self, quiet_at: float) -> None:
        while self._unfinished() or self._backlog() or self._is_active(quiet_at):  # noqa: ASYNC110
            await asyncio.sleep(0.5)

    async def _settle_and_verify(self) -> None:
        """Check liveness, and then the remaining invariants."""
        history, quiet_at = self.history, self.system.world.elapsed_s
        with anyio.move_on_after(SETTLE_S) as settling:
            await self._settle(quiet_at)
            dead_letters = DeadLetters(self.system.broker)[:]
            await self._verify(dead_letters)
        if settling.cancelled_caught:
            text = f"{SETTLE_S:g} s after the last fault"
            for operation in self._unfinished():
                operation.require(False, operation.liveness, f"it has not finished {text}")
            history.require(history.violations, Guarantee.FINISHES, "", f"work remains {text}: {self._backlog()}")
        else:
            check_history(history, self.plan, quiet_at, _lost_ticks(dead_letters))

    def _unfinished(self) -> list[Operation]:
        return [operation for operation, task in self.operations.items() if not task.done()]

    def _backlog(self) -> dict[str, int]:
        """Count the messages that the broker holds, and the actors that have messages or timers.

        A compaction counts too, because the dead letters are then in its copy instead of their stream.
        """
        depths = self.system.broker.depths()
        counts = {
            name: depth.ready + depth.unsettled + depth.stalled
            for name, depth in depths.items()
            if name.startswith(WORK_QUEUES) or name in (DLQ, DLQ_COPY)
        }
        counts["fair queues"] = self.system.keyspace.execute("HLEN", LIMITED_TASKS)
        counts |= self.system.actor_backlog() | {"site": self.system.site_backlog()}
        return {name: count for name, count in counts.items() if count}

    def _is_active(self, quiet_at: float) -> bool:
        """Return whether the schedule is still catching up, or a worker is restarting."""
        runs = self.history.runs_of("schedule")
        is_behind = "schedules" in self.plan.features and not (runs and runs[-1].notes["due_s"] > quiet_at)
        return is_behind or not all(role.is_ready and role.process.is_alive for role in self.system.roles.values())

    async def _verify(self, dead_letters: list[DeadLetter]) -> None:
        state = FinalState(dead_letters, {})

        async def verify(client: Client) -> None:
            for key in ACCOUNTS if "actors" in self.plan.features and not state.accounts else ():
                read, ref = client.app.Account.read, client.app.Account.ref(key)
                state.accounts[key] = await retry(lambda: ref.ask(read))  # noqa: B023 - it is awaited immediately
            await asyncio.gather(*(each.verify(state) for each in self.operations if each.client is client))

        for process, client in self._clients.items():
            await _call(process, verify(client))
        for each in state.dead_letters:
            detail = f"unexpected dead letter from {each.origin} ({each.reason}): {each.body[:300]!r}"
            self.history.require(each.task_id in _lost_ticks(dead_letters), Guarantee.FINISHES, "", detail)


def _lost_ticks(dead_letters: list[DeadLetter]) -> list[str]:
    return [each.task_id for each in dead_letters if (each.name, each.reason) == ("tick", "worker_lost")]


async def _call[T](process: Process, coroutine: Coroutine[Any, Any, T]) -> T:
    """Run a coroutine in another simulated process, and return its result."""
    caller, done = asyncio.get_running_loop(), asyncio.Event()
    task = process.start(coroutine)
    task.add_done_callback(lambda _: caller.schedule(caller.time(), done.set, context=Context()))
    await done.wait()
    return task.result()
