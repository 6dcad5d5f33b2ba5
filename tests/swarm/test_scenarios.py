"""Failover scenarios that run on the real stack under load and account for every confirmed task.

Each scenario records a row in failover.json (see failover.py). `make failover` runs the relevant combinations of these
environment variables:

- FOG_SWARM_RATE sets the tasks per second. The default of 500 is more than two cores can process. Tests marked
  `overload` are also meant to run at that rate.
- FOG_SWARM_RABBITMQ sets the broker version.
- FOG_SWARM_TLS=on enables TLS throughout the stack.
"""

import json
import random
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from fogactors.runtime.config.settings import Settings
from tests.swarm import failover
from tests.swarm.client import edge_site, run_client, run_module
from tests.swarm.failover import FIRST_CONFIRM, MASTER
from tests.swarm.faults import kill_container, link_down, overlay_cut, powered_off
from tests.swarm.images import LOAD_MODULES, above_base_mb, retag
from tests.swarm.scenario import (
    HIGH_WAIT,
    NO_RUN,
    RATE,
    SEED,
    SERVERS,
    TAKEN_BACK,
    TLS,
    from_redis,
    kept_down,
    kill,
    scenario,
    start_in_random_order,
    wait_coordination,
)
from tests.swarm.shell import SwarmFailed, wait_for
from tests.swarm.stack import BROKERS, VHOST, Stack

pytestmark = [pytest.mark.swarm, pytest.mark.slow]
WHOLE = "whole, s"
ABOVE_BASE = "image fogactors above its base, MB"
FAULT_S = 60.0
LEASE_S = 15.0
"""[cluster] lease_s"""
WORKER_MB = 40
"""The memory that a child process uses before its task allocates any."""
SERVES_S = 10.0
"""The longest allowed pause for a service that stays available during a fault, with five hosts on two cores."""


@pytest.mark.versions
def test_cold_start_completes_within_three_minutes(stack: Stack) -> None:
    figures = {WHOLE: round(stack.cold_start_s, 1), ABOVE_BASE: above_base_mb(stack.bed, stack.tag)}
    must = {WHOLE: 180.0, ABOVE_BASE: 150.0}
    failover.record("cold start", SERVERS, SEED, 0, figures, versions=stack.versions, must=must)
    assert stack.problems() == []
    # A sentinel registers its broker shortly after the broker has joined the cluster.
    wait_for("three members", lambda: len(stack.redis("smembers", "rabbitmq:cluster:members").split()) == 3, timeout=60)
    beats = {f"fog:beat:fog-node-{n}-1:tier-executor-{tier}" for n, tier in enumerate(("light", "medium", "heavy"), 1)}
    assert beats <= {":".join(key.split(":")[:4]) for key in stack.redis("smembers", "fog:beats").split()}
    assert failover.missed(figures, must) == {}


def test_deploy_status_combines_problems_from_fogactors_and_docker(stack: Stack) -> None:
    stack.wait_no_problems(120)
    stack.update_service("dlq-reaper", "--constraint-add", "node.hostname==nowhere")
    try:
        wait_for("the reaper to stop", lambda: not stack.hosts_of("dlq-reaper"), timeout=90)
        wait_for("`no_reaper`", lambda: "no_reaper" in stack.reported_problems(), timeout=90)
        assert "dlq-reaper 0/1" in stack.reported_problems()["service_down"]
    finally:
        stack.update_service("dlq-reaper", "--constraint-rm", "node.hostname==nowhere")


def test_console_shows_cluster_and_executors_after_login(stack: Stack) -> None:
    assert stack.console("/cluster", token="wrong") == ""
    for path, text in (("/cluster", ">leader</span>"), ("/workers", "tier-executor-heavy</a>")):
        wait_for(f"{text} on {path}", lambda: text in stack.console(path), timeout=60)  # noqa: B023
    assert "Cannot update" not in stack.console("/tasks")


def test_concurrent_tasks_can_use_all_tier_memory(stack: Stack) -> None:
    share_mb = {tier.name: tier.memory_mb // tier.slots for tier in Settings().tiers}["heavy"]
    args = json.dumps({"mb": share_mb - WORKER_MB, "folder": "/tmp/fill", "together": 2})
    submit = ("submit", "swarm.fill", "--import", LOAD_MODULES, "--args", args, "--timeout", "120")
    began = time.time()
    with ThreadPoolExecutor() as pool:
        answers = list(pool.map(lambda _: run_client(stack, *submit, timeout=150), range(2)))
    assert [int(answer) for answer in answers] == [share_mb - WORKER_MB] * 2
    assert [event for event in stack.events("fog-node-3", began) if event["event"] == "WorkerCrashed"] == []


def test_durable_actor_replies_fires_timer_and_submits_task(stack: Stack) -> None:
    began = time.time()
    stack.set_tasks_service("fog-node-3", "tests.swarm.orders:orders")
    try:
        # The submitter may not create the service's queues, so the executor must start first.
        wait_for("the executor", lambda: " is up " in "\n".join(stack.said("fog-node-3", began)), timeout=120)
        order = json.loads(run_module(stack, "tests.swarm.orders", timeout=150))
        events = stack.events("fog-node-3", began)
    finally:
        stack.set_tasks_service("fog-node-3", "")
    stack.wait_settled(120)
    stack.wait_whole(60)
    assert order == {"host": "fog-node-3-1", "history": ["placed", "confirmed", "shipped"]}
    assert [event for event in events if event["level"] == "error" or event["event"] == "ActorBlocked"] == []


@pytest.mark.skipif(not TLS, reason="sites require FOG_SWARM_TLS=on")
def test_site_that_is_enrolled_with_deploy_exec_runs_tasks(stack: Stack) -> None:
    submit = ("submit", "increment", "number=1", "--service", f"{LOAD_MODULES}:mixed", "--on", "south")
    with edge_site(stack, "south"):
        assert run_client(stack, *submit, "--timeout", "120", timeout=150).strip() == "2"


@pytest.mark.skipif(not TLS, reason="sites require FOG_SWARM_TLS=on")
def test_edge_site_reconnects_after_all_brokers_restart(stack: Stack) -> None:
    """Each restarted sentinel removes the users that are not in `[users]`, but must keep those of the sites."""
    submit = ("submit", "increment", "number=1", "--service", f"{LOAD_MODULES}:mixed", "--on", "north")
    with edge_site(stack, "north"):
        assert run_client(stack, *submit, "--timeout", "120", timeout=150).strip() == "2"
        for broker in BROKERS:
            kill(stack, broker)
        stack.wait_settled(120)
        stack.wait_whole(240)
        assert run_client(stack, *submit, "--timeout", "120", timeout=150).strip() == "2"


@pytest.mark.skipif(not TLS, reason="sites require FOG_SWARM_TLS=on")
def test_edge_site_recovers_while_gateway_host_is_off(stack: Stack) -> None:
    submit = ("submit", "increment", "number=1", "--service", f"{LOAD_MODULES}:mixed", "--on", "north")
    # Keep the gateway off the Redis host, because Redis must stay available to store the results.
    stack.update_service("dlq-reaper", "--constraint-add", "node.hostname!=manager1")
    try:
        wait_for("the reaper", lambda: stack.hosts_of("dlq-reaper") in (["manager2"], ["manager3"]), timeout=120)
        with edge_site(stack, "north"):
            assert run_client(stack, *submit, "--timeout", "120", timeout=150).strip() == "2"
            [host], began = stack.hosts_of("dlq-reaper"), time.monotonic()
            with powered_off(stack.bed.hosts, host):
                assert run_client(stack, *submit, "--timeout", "240", timeout=270).strip() == "2"
                figures = {"site resumed, s": round(time.monotonic() - began, 1)}
            stack.wait_settled(240)
            stack.wait_whole(240)
    finally:
        stack.update_service("dlq-reaper", "--constraint-rm", "node.hostname!=manager1")
    stack.wait_settled(120)
    must = {"site resumed, s": 60}  # The broker needs up to 30 s to disconnect the old gateway.
    failover.record("host of the site gateway lost", SERVERS, SEED, 0, figures, versions=stack.versions, must=must)
    assert failover.missed(figures, must) == {}


@pytest.mark.parametrize("rate", [100.0, 200.0, 300.0, 500.0])
def test_baseline_load_has_no_publish_errors(stack: Stack, rate: float) -> None:
    """Measure the throughput for a minute without faults, as a baseline for the other scenarios."""
    with scenario(stack, f"no fault, {rate:g} tasks/s", rate) as it:
        it.strike()
        time.sleep(FAULT_S)  # The duration of the measurement.
        it.wait_whole(30)
        ran = sum(it.at <= at <= it.whole_at for _, at in stack.traces(it.load.folder.name))
        it.figures["tasks run a second"] = round(ran / (it.whole_at - it.at), 1)
    assert it.report["refused"] == {}


def test_demo_job_runs_on_swarm(stack: Stack) -> None:
    began = time.monotonic()
    said = json.loads(run_client(stack, "demo", "--no-workers", "--no-live", "--json", timeout=600))
    figures = {name: said[name] for name in ("files", "tasks")}
    figures |= {"succeeded": said["completed"], "failed": said["failed"], "lost": said["lost"]}
    figures["tasks_per_s"] = round(said["completed"] / said["seconds"], 1)
    figures["seconds"] = round(time.monotonic() - began, 1)
    failover.record("the main job", SERVERS, SEED, 0, figures, versions=stack.versions)
    assert said["problems"] == []
    assert said["verified"] == said["tasks"]


@pytest.mark.overload
@pytest.mark.versions
@pytest.mark.parametrize("time_of_five", range(1, 6))
def test_killed_node_recovers_without_losing_tasks(stack: Stack, time_of_five: int) -> None:
    """This runs five times, because the time to the first confirm depends on which queues the node was leading."""
    broker = random.Random(SEED + time_of_five).choice(list(BROKERS))
    with scenario(stack, f"one node killed {time_of_five}", must={WHOLE: 45, FIRST_CONFIRM: 5}) as it:
        it.figures["node"] = broker
        it.strike()
        kill(stack, broker)
        it.figures[WHOLE] = round(it.wait_whole(120), 1)
        it.figures["noticed by the others after, s"] = stack.heard_down(broker, it.at)


@pytest.mark.overload
def test_another_node_acquires_lease_when_master_is_killed(stack: Stack) -> None:
    master = stack.redis("get", MASTER)
    must = {"another master, s": LEASE_S + 10, "whole after the restart, s": 45}
    with scenario(stack, "the master killed", must=must) as it:
        it.strike()
        # A broker that restarts before its lease expires remains the master.
        with kept_down(stack, master.partition("@")[2]):
            wait_for("another master", lambda: stack.redis("get", MASTER) not in ("", master), timeout=60, every=2)
            it.figures["another master, s"] = round(time.time() - it.at, 1)
            back = time.time()
        it.wait_whole(120)
        it.figures["whole after the restart, s"] = round(it.whole_at - back, 1)


@pytest.mark.overload
@pytest.mark.parametrize("time_of_five", range(1, 6))
def test_killing_all_brokers_loses_no_confirmed_tasks(stack: Stack, time_of_five: int) -> None:
    order = random.Random(SEED + time_of_five)
    with scenario(stack, f"all three killed {time_of_five}", must={WHOLE: 120}) as it:
        it.strike()
        with kept_down(stack, *BROKERS):
            started = start_in_random_order(stack, list(BROKERS), order)
        it.figures["started"] = ", ".join(started)
        it.figures[WHOLE] = round(it.wait_whole(240), 1)


@pytest.mark.overload
def test_cluster_recovers_from_quorum_loss_without_destructive_actions(stack: Stack) -> None:
    with scenario(stack, "the majority down for a minute") as it:
        it.strike()
        with kept_down(stack, "rabbitmq2", "rabbitmq3"):
            told = wait_for("quorum_lost", lambda: quorum_lost(stack, it.at), timeout=FAULT_S)
            it.figures["quorum_lost"] = told
            time.sleep(max(0.0, it.at + FAULT_S - time.time()))  # The duration of the fault.
            stack.scale(1, "rabbitmq2")
            back = time.time()
            it.load.wait_confirmed(1, timeout=120)
            it.figures["first confirm after one returned, s"] = round(time.time() - back, 1)
        it.wait_whole(180)
        done = [event["action"] for event in it.planned() if event["action"] in TAKEN_BACK]
    # The sentinel also lists its own broker if that broker has stopped responding.
    assert told.removeprefix("rabbit@rabbitmq1, ") == "rabbit@rabbitmq2, rabbit@rabbitmq3"
    assert done == []


def quorum_lost(stack: Stack, since: float) -> str:
    """Return the nodes that the sentinel reported as down when quorum was lost."""
    for event in stack.events("rabbitmq1", since):
        if event["event"] == "ClusterChanged" and event["condition"] == "quorum_lost" and event["active"]:
            return event["detail"]
    return ""


@pytest.mark.overload
@pytest.mark.versions
@pytest.mark.parametrize("broker", ["rabbitmq3", "rabbitmq1"])
def test_wiped_node_rejoins_cluster(stack: Stack, broker: str) -> None:
    with scenario(stack, f"volume of {broker} wiped", must={WHOLE: 90}) as it:
        it.strike()
        with kept_down(stack, broker):
            stack.wipe(broker)
        it.figures[WHOLE] = round(it.wait_whole(240), 1)


@pytest.mark.overload
def test_wiped_node_waits_for_unavailable_peer(stack: Stack) -> None:
    must = {"whole after the other was started, s": 120}  # Two nodes boot in sequence.
    with scenario(stack, "volume of rabbitmq2 wiped while rabbitmq3 was down", must=must) as it:
        it.strike()
        with kept_down(stack, "rabbitmq3"):
            it.load.wait_confirmed(int(5 * min(RATE, 100)), timeout=60)  # rabbitmq3 misses these tasks.
            with kept_down(stack, "rabbitmq2"):
                stack.wipe("rabbitmq2")
            wait_for("the wait of the blank node", lambda: waits_for(it.planned("rabbitmq2")), timeout=90)
            done = [event["action"] for event in it.planned() if event["action"] in TAKEN_BACK]
            assert done == []
        back = time.time()
        it.wait_whole(240)
        it.figures["whole after the other was started, s"] = round(it.whole_at - back, 1)
        done = [event["action"] for event in it.planned("rabbitmq2") if event["action"] in TAKEN_BACK]
    assert set(done) == {"ForgetThenJoin", "Join"}


def waits_for(planned: list[dict[str, str]]) -> bool:
    return any(event["action"] == "Wait" and "rabbit@rabbitmq3" in event["reason"] for event in planned)


@pytest.mark.overload
def test_messages_flow_during_redis_outage(stack: Stack) -> None:
    must = {"heartbeats after Redis, s": 10, FIRST_CONFIRM: 5, NO_RUN: 5}
    with scenario(stack, "Redis killed, away for a minute", must=must) as it:
        it.strike()
        kill_container(stack.bed.hosts["manager1"], stack.container("redis", "manager1"))
        stack.scale(0, "redis")
        time.sleep(FAULT_S)  # The duration of the fault.
        again = time.time()
        stack.scale(1, "redis")
        wait_for("Redis", lambda: from_redis(stack, "ping") == "PONG", timeout=60)
        it.figures["heartbeats after Redis, s"] = round(wait_coordination(stack, 3, again, 60), 1)
        it.wait_whole(60)


@pytest.mark.overload
def test_partitioned_node_rejoins_cluster(stack: Stack) -> None:
    must = {"one cluster after healing, s": 30, FIRST_CONFIRM: SERVES_S}
    with scenario(stack, "one node's traffic cut for a minute", must=must) as it:
        it.strike()
        with overlay_cut(stack.bed.hosts, BROKERS["rabbitmq2"]):
            time.sleep(FAULT_S)  # The duration of the fault.
        healed = time.time()
        it.wait_whole(120)
        it.figures["one cluster after healing, s"] = round(it.whole_at - healed, 1)


@pytest.mark.overload
def test_stack_keeps_serving_while_host_is_disconnected(stack: Stack) -> None:
    [reaper], [sink] = stack.hosts_of("dlq-reaper"), stack.hosts_of("metrics-sink")
    host = next(name for name in (reaper, sink, "manager3") if name != "manager1")
    moving = [name for name, at in (("dlq-reaper", reaper), ("metrics-sink", sink)) if at == host]
    must = {"whole after the link, s": 120, FIRST_CONFIRM: SERVES_S}
    with scenario(stack, "a host's link down for a minute", must=must) as it:
        it.figures["host"] = " ".join((host, *moving))
        it.strike()
        with link_down(stack.bed.hosts, host):
            for service in moving:
                wait_for(f"{service} elsewhere", lambda: host not in stack.hosts_of(service), timeout=FAULT_S)  # noqa: B023
            time.sleep(max(0.0, it.at + FAULT_S - time.time()))  # The duration of the fault.
        back = time.time()
        stack.wait_settled(240)  # Swarm stops and restarts the host's old tasks, including the broker.
        it.wait_whole(240)
        it.figures["whole after the link, s"] = round(it.whole_at - back, 1)


@pytest.mark.overload
@pytest.mark.parametrize("time_of_three", [1, 2, 3])
def test_stack_survives_outage_of_rabbitmq1_and_redis_host(stack: Stack, time_of_three: int) -> None:
    """This runs three times, because the time to find Redis depends on what the engines have already exchanged.

    The container start time has no pass/fail threshold. Docker sometimes takes 30 seconds longer than usual, because
    the engine waits for an overlay network synchronization to time out.
    """
    # In the worst case, an executor is connected to rabbitmq1, and that node also leads the stream of cancellations.
    # Both have moved to other nodes during earlier scenarios, so restart them.
    for service in ("fog-node-1", "fog-node-2", "fog-node-3"):
        [host] = stack.hosts_of(service)
        kill_container(stack.bed.hosts[host], stack.container(service, host))
    leader = ("--vhost", "/fog", "--preferred-leader-node", "rabbit@rabbitmq1")
    stack.in_broker("rabbitmq-streams", "restart_stream", "cancellations", *leader)
    must = {"coordination after the container, s": 10, FIRST_CONFIRM: SERVES_S, NO_RUN: SERVES_S}
    with scenario(stack, f"host of rabbitmq1 and Redis lost for a minute {time_of_three}", must=must) as it:
        it.strike()
        with powered_off(stack.bed.hosts, "manager1"):
            time.sleep(max(0.0, it.at + FAULT_S - time.time()))  # The duration of the fault.
            again = time.time()
        wait_for("the Redis container", lambda: has_container(stack, "redis", "manager1"), timeout=120, every=0.5)
        it.figures["container after the host, s"] = round(time.time() - again, 1)
        it.figures["coordination after the container, s"] = round(wait_coordination(stack, 2, again, 120), 1)
        it.figures[WHOLE] = round(it.wait_whole(240), 1)


def has_container(stack: Stack, service: str, host: str) -> bool:
    try:
        stack.container(service, host)
    except SwarmFailed:
        return False
    return True


def test_backup_restores_redis_and_broker_state(stack: Stack) -> None:
    folder, exchange = stack.bed.folder / "copy", f"/exchanges/{VHOST}/kept.by.a.copy"
    stack.redis("set", "fog:kept", "before")
    stack.api(exchange, method="PUT", body='{"type":"topic","durable":true}')
    stack.command("backup", "--out", str(folder), host="manager1")
    stack.redis("set", "fog:kept", "after")
    stack.api(exchange, method="DELETE")
    stack.command("restore", str(folder), "--yes", host="manager1")
    assert stack.redis("get", "fog:kept") == "before"
    assert "kept.by.a.copy" in stack.exchanges()
    with scenario(stack, "after a restore") as it:
        it.strike()
        it.wait_whole(60)


def test_rolling_update_causes_no_failures(stack: Stack) -> None:
    tag = f"{stack.tag}-next"
    retag(stack.bed, stack.tag, tag)
    stack.pull(tag)
    with scenario(stack, "rolling update of the whole stack", again=True, is_long=True, must={HIGH_WAIT: 10}) as it:
        it.strike()
        stack.update(tag)
        it.figures["updated, s"] = round(time.time() - it.at, 1)
        it.wait_whole(120)
    assert it.report["refused"] == {}
    assert all(image.endswith(f":{tag}") for image in stack.images())


def test_simultaneous_update_loses_no_tasks(stack: Stack) -> None:
    """A plain `docker stack deploy` updates all three brokers and Redis at once, but the brokers stop in turn.

    The update is disruptive: new connections find no broker for half a minute, apparently because Swarm removes a
    task's DNS name as soon as the task is told to stop.
    """
    tag = f"{stack.tag}-raw"
    retag(stack.bed, stack.tag, tag)
    stack.pull(tag)
    with scenario(stack, "all services changed by one docker stack deploy", again=True, is_long=True) as it:
        it.strike()
        stack.deploy(tag)
        wait_for("the tasks of the new images", lambda: stack.runs(tag), timeout=900)
        it.figures["updated, s"] = round(time.time() - it.at, 1)
        it.wait_whole(120)
        stops = {broker: stop_of(stack, broker, it.at) for broker in BROKERS}
    assert stops == {broker: {"acquire stop lease": "done", "check quorum": "done"} for broker in BROKERS}


def stop_of(stack: Stack, broker: str, since: float) -> dict[str, str]:
    """Return how the broker's sentinel acquired its turn to stop, and whether any queue still needed the broker."""
    stops = [event for event in stack.events(broker, since) if event["event"] == "ShutdownStep"]
    return {
        event["step"]: event["outcome"] for event in stops if event["step"] in ("acquire stop lease", "check quorum")
    }
