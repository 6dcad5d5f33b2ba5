"""Helpers that run a failover scenario under load, account for every task, and record a row in failover.json."""

import os
import random
import re
import time
from collections.abc import Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from dataclasses import asdict, dataclass, field
from typing import Any

from tests.swarm import failover
from tests.swarm.client import LoadRun
from tests.swarm.failover import FIRST_CONFIRM
from tests.swarm.faults import kill_container
from tests.swarm.ledger import read, runs_of, silences
from tests.swarm.shell import SwarmFailed, wait_for
from tests.swarm.stack import BROKERS, TASK_QUEUES, Stack
from tests.swarm.work import LONG_TTL_S

RATE = float(os.environ.get("FOG_SWARM_RATE", "500"))
"""Tasks per second."""
SEED = int(os.environ.get("FOG_SWARM_SEED") or time.time())
RABBITMQ = os.environ.get("FOG_SWARM_RABBITMQ", "4.3")
TLS = os.environ.get("FOG_SWARM_TLS", "off") == "on"
SERVERS = f"{RABBITMQ}, TLS" if TLS else RABBITMQ
TAKEN_BACK = ("Bootstrap", "Join", "ForgetThenJoin", "WipeThenJoin")
"""The actions in `roles/cluster/plan.py` that a node with data must never take."""
HIGH_WAIT = "high priority, p99 of waits, s"
NO_RUN = "no task ran for, s"
_LOST_RESULTS_S = 30.0
"""How long the load waits for further results if some are expected to be missing."""


@dataclass
class Scenario:
    """A scenario's measurements. `at` is the time of the fault, and `whole_at` is the time of recovery."""

    stack: Stack
    load: LoadRun
    at: float = 0.0
    whole_at: float = 0.0
    figures: dict[str, Any] = field(default_factory=dict[str, Any])
    report: dict[str, Any] = field(default_factory=dict[str, Any])

    def strike(self) -> None:
        self.at = time.time()

    def wait_whole(self, timeout: float) -> float:
        """Wait for three members, all replicas and consumers on all task queues. Return the seconds since the fault."""
        self.stack.wait_whole(timeout)
        self.whole_at = time.time()
        return self.whole_at - self.at

    def planned(self, *brokers: str) -> list[dict[str, Any]]:
        """Return the planning events that the given sentinels (all by default) have logged since the fault."""
        found = [event for broker in brokers or BROKERS for event in self.stack.events(broker, self.at)]
        return [event for event in found if event["event"] == "ClusterPlanned"]


@contextmanager
def scenario(
    stack: Stack,
    name: str,
    rate: float = RATE,
    *,
    again: bool = False,
    is_long: bool = False,
    must: Mapping[str, float] | None = None,
    user: str = "submitter",
    loses_results: bool = False,
) -> Iterator[Scenario]:
    """Run a load before, during and after the block, then assert that no confirmed task was lost.

    `must` gives exclusive upper limits for measurements. If `again` is true, failed publishes are retried, as an
    application would retry them. Set `is_long` if the scenario may outlast the default result TTL. If it
    `loses_results` by destroying the store, a task counts as lost only if it never ran.
    """
    stack.wait_settled(180)
    stack.wait_whole(120)
    folder = re.sub(r"[^a-z0-9]+", "-", f"{name} {stack.tag}".lower())
    result_ttl = LONG_TTL_S if is_long else None
    settle = _LOST_RESULTS_S if loses_results else None
    path = stack.bed.folder / f"load-{folder}"
    with LoadRun(stack, path, rate=rate, again=again, result_ttl=result_ttl, settle=settle, user=user) as load:
        load.wait_confirmed(int(5 * min(rate, 100)), timeout=90)
        it = Scenario(stack, load)
        yield it
        load.wait_confirmed(int(min(rate, 100)), timeout=60)
        it.report = load.finish()
    entries = read(load.folder / "ledger")
    quiet = silences(entries, TASK_QUEUES, it.at, it.whole_at)
    it.figures[FIRST_CONFIRM] = round(max(quiet.values()), 2)
    runs = runs_of(entries, stack.traces(load.folder.name), it.at, it.whole_at)
    it.figures[NO_RUN] = round(runs.pause_s, 2)
    if loses_results:
        it.figures["results lost"] = len(it.report["lost"])
        ran = {number for number, _ in stack.traces(load.folder.name)}
        it.report["lost"] = [entry.id for entry in entries if entry.number not in ran]
    high = [wait for lane, wait in it.report["wait_p99_s"].items() if "high_priority" in lane]
    it.figures[HIGH_WAIT] = max(high, default=0.0)
    if again:
        it.figures["publishes repeated"] = it.report["repeated"]
    it.report |= {key: value for key, value in asdict(runs).items() if key != "pause_s"}
    failover.record(name, SERVERS, SEED, rate, it.figures, it.report, quiet, stack.versions, must)
    assert it.report["lost"] == [], it.report["store_error"] or "the store was readable"
    assert set(it.report["states"]) <= {"succeeded"}, it.report["states"]
    assert runs.unseen == 0  # Otherwise, the duplicate count is unreliable.
    missed = failover.missed(it.figures, must or {})
    assert not missed, f"these measurements missed their targets: {missed}"


def kill(stack: Stack, *brokers: str) -> None:
    """Kill the brokers as close to simultaneously as possible. Swarm restarts them after two seconds."""
    targets = [(stack.bed.hosts[BROKERS[name]], stack.container(name, BROKERS[name])) for name in brokers]
    with ThreadPoolExecutor() as pool:
        list(pool.map(lambda target: kill_container(*target), targets))


@contextmanager
def kept_down(stack: Stack, *brokers: str) -> Iterator[None]:
    """Kill the brokers simultaneously, and keep them down during the block unless the test starts them."""
    kill(stack, *brokers)
    stack.scale(0, *brokers)

    def ended() -> bool:
        left = [name for name in brokers if stack.states_of(name)]
        if left:
            # A task that Swarm was about to restart can miss the scale command, and would then restart after every
            # kill.
            stack.scale(0, *left)
        for name in left:
            with suppress(SwarmFailed):
                kill_container(stack.bed.hosts[BROKERS[name]], stack.container(name, BROKERS[name]))
        return not left

    try:
        # Docker's scheduler treats a task's ports as in use until it sees the task exit, and does not check again.
        wait_for(f"the end of {', '.join(brokers)}", ended, timeout=60)
        yield
    finally:
        stack.scale(1, *brokers)


def start_in_random_order(stack: Stack, brokers: list[str], order: random.Random) -> list[str]:
    """Start the brokers in random order, up to five seconds apart, and return that order."""
    brokers = order.sample(brokers, len(brokers))
    for number, broker in enumerate(brokers):
        if number:
            time.sleep(order.uniform(0, 5))  # This delay is part of the simulated fault.
        stack.scale(1, broker)
    return brokers


def from_redis(stack: Stack, *command: str) -> str:
    """Return Redis's reply to a command, or an empty string if Redis is unavailable."""
    try:
        return stack.redis(*command)
    except SwarmFailed:
        return ""


def wait_coordination(stack: Stack, beats: int, since: float, timeout: float) -> float:
    """Wait until Redis shows a master and heartbeats from `beats` brokers, and return the elapsed seconds.

    Heartbeats older than `since`, a Unix timestamp, are ignored because Redis may have persisted them before it
    stopped.
    """
    began = time.monotonic()

    keys = (*(f"rabbitmq:node:rabbit@{name}:heartbeat" for name in BROKERS), failover.MASTER)

    def there() -> bool:
        found = from_redis(stack, "mget", *keys).split()  # Missing keys produce no output.
        # Heartbeats are timestamps in whole seconds, taken from Redis's clock.
        fresh = [at for at in found if at.isdecimal() and int(at) >= int(since)]
        return len(fresh) >= beats and any("@" in each for each in found)

    wait_for(f"a master and the heartbeats of {beats} brokers", there, timeout=timeout, every=0.5)
    return time.monotonic() - began
