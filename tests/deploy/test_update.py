"""Tests of `make update`, which updates one broker at a time and waits for recovery, then Redis, then each tier."""

from __future__ import annotations

import json
import time
from pathlib import Path

import pytest

from swarm.certs import create_certs
from swarm.env import PASSWORDS, generated
from swarm.stack import read_stack
from tests.deploy.client import on_services, service, task
from tests.deploy.test_inside import NODES, QUEUES, STATUS
from tests.support.errors import Mentions
from tests.support.tls import set_expiry

STACK = str(Path(__file__).parents[2] / "swarm" / "stack.yml")
NAMES = list(read_stack(Path(STACK), {}).services)
TIERS = ["fog-node-1", "fog-node-2", "fog-node-3"]
NO_NODE = "no suitable node (1 node not available for new tasks)"
SHORT = [{**QUEUES[0], "online": NODES[:2]}]


@pytest.fixture
def running(fog, client):
    """Simulate a healthy running stack with a complete .env file."""
    Path(".env").write_text("".join(f"{name}={value}\n" for name, value in generated(PASSWORDS).items()))
    client.on("secret ls", "")
    client.on("secret create", "id\n")
    client.on("stack deploy", "")
    client.on("ps", "c0ffee\n")
    found = [service(name) for name in NAMES]
    on_services(client, (found, [task(each) for each in found]))
    return found


def order(client) -> list[str]:
    """Return the sequence of deployed services, with `all` for the whole stack and `?` for each replica check."""
    seen: list[str] = []
    for call in client.calls():
        if call.words[:2] == ["stack", "deploy"]:
            texts = {Path(name).name: text for name, text in call.files.items()}
            seen.append("all" if "stack.yml" in texts else "+".join(json.loads(texts["0.json"])["services"]))
        elif "list_queues" in call.words:
            seen.append("?")
    return seen


def whole(client) -> None:
    client.on("exec", STATUS, has="cluster_status")
    client.on("exec", QUEUES, has="list_queues")


def test_brokers_update_sequentially_and_wait_for_replicas(fog, client, running):
    short = json.dumps(SHORT)
    whole = json.dumps(QUEUES)
    two = json.dumps({**STATUS, "running_nodes": NODES[:2]})
    one = json.dumps(STATUS)
    # The cluster starts healthy. After the first update it lacks a member, then a replica, and then recovers. It is
    # healthy immediately after each later update.
    client.on("exec", one, whole, two, short, one, short, one, whole, one, whole, one, whole, one, whole)
    old = [f"fog_redis_conf_0000000{day}" for day in (1, 2)]
    client.on("config ls", "".join(f"{name}\n" for name in old))
    client.on("config inspect", [{"CreatedAt": name[-1], "Spec": {"Name": name}} for name in old])
    client.on("config rm", "")
    code, out, err = fog("update", "--file", STACK)
    assert code == 0, err
    brokers = ["rabbitmq1", "?", "?", "?", "rabbitmq2", "?", "rabbitmq3", "?"]
    assert order(client) == ["?", *brokers, "redis", *TIERS, "all", "?"]
    assert err.splitlines() == [
        "rabbitmq1 (1 of 3)",
        Mentions(2, 3, "rabbit@rabbitmq3", 1, "dlq"),
        Mentions(1, "dlq"),
        "rabbitmq2 (2 of 3)",
        "rabbitmq3 (3 of 3)",
        "redis",
        *TIERS,
        "other services",
        Mentions(old[0]),
    ]
    assert "rabbitmq3" in out
    variables = [call.environment["FOG_SECRET_ERLANG_COOKIE"] for call in client.calls("stack deploy")]
    assert len(variables) == 8
    assert len(set(variables)) == 1


ONE_MISSES = {**STATUS, "running_nodes": NODES[:2]}
ITS_OWN = [{**QUEUES[0], "online": NODES[:2]}, {**QUEUES[1], "members": NODES[:2], "online": NODES[:2]}]


@pytest.mark.parametrize(
    ("status", "queues", "missing"),
    [
        (STATUS, SHORT, (1, "dlq")),
        (
            {**STATUS, "running_nodes": NODES[:1]},
            [],
            (1, 3, "rabbit@rabbitmq2", "rabbit@rabbitmq3"),
        ),
        (
            ONE_MISSES,
            [{**QUEUES[0], "online": NODES[:1]}],
            (2, 3, "rabbit@rabbitmq3", 1, "dlq"),
        ),
        (
            {**ONE_MISSES, "partitions": {NODES[0]: [NODES[1]]}},
            QUEUES,
            (2, 3, "rabbit@rabbitmq3", "partition", "rabbit@rabbitmq1", "rabbit@rabbitmq2"),
        ),
    ],
)
def test_degraded_cluster_blocks_update(fog, client, running, status, queues, missing):
    client.on("exec", status, queues)
    code, _, err = fog("update", "--file", STACK)
    assert code == 2
    assert err == (Mentions("fogactors:", missing, "make up"))
    assert client.calls("stack deploy") == []


def test_stopped_broker_is_updated_first(fog, client, running):
    """After a mistake in rabbitmq.conf, the sentinel keeps running, so Docker does not roll the service back."""
    # The broker is down before the update and at the first check after it. All later checks succeed.
    client.on("exec", ONE_MISSES, ONE_MISSES, STATUS, has="cluster_status")
    client.on("exec", ITS_OWN, ITS_OWN, QUEUES, has="list_queues")
    code, _, err = fog("update", "--file", STACK)
    assert code == 0, err
    brokers = ["rabbitmq3", "?", "?", "rabbitmq1", "?", "rabbitmq2", "?"]
    assert order(client) == ["?", *brokers, "redis", *TIERS, "all", "?"]
    assert err.splitlines()[:2] == [Mentions("rabbitmq3"), "rabbitmq3 (1 of 3)"]


def test_peers_are_queried_when_local_broker_is_down(fog, client, running):
    client.on("exec", err="Error: unable to connect to node rabbit@rabbitmq1\n", code=69)
    before = ({**STATUS, "running_nodes": NODES[1:]}, QUEUES)
    client.on("exec", *before, *(STATUS, QUEUES) * 4, has="rabbit@rabbitmq3")
    code, _, err = fog("update", "--file", STACK)
    assert code == 0, err
    deployed = [each for each in order(client) if each != "?"]
    assert deployed == ["rabbitmq1", "rabbitmq2", "rabbitmq3", "redis", *TIERS, "all"]
    assert err.splitlines()[:2] == [Mentions("rabbitmq1"), Mentions("rabbitmq1", 1, 3)]


def test_unresponsive_brokers_block_update(fog, client, running):
    client.on("exec", err="Error: unable to connect\n", code=69)
    code, _, err = fog("update", "--file", STACK)
    assert code == 2
    assert err == Mentions("fogactors:", "docker")
    assert err == Mentions("make up")
    assert client.calls("stack deploy") == []


def test_broker_without_host_fails_update_immediately(fog, client, running):
    client.on("exec", ONE_MISSES, ITS_OWN)
    tasks = [
        task(
            each, *(("pending",) if each["ID"] == "id-rabbitmq3" else ()), err=NO_NODE * (each["ID"] == "id-rabbitmq3")
        )
        for each in running
    ]
    on_services(client, (running, tasks))
    code, _, err = fog("update", "--file", STACK)
    assert code == 2
    assert err == (Mentions("fogactors:", "rabbitmq3", NO_NODE, "make label"))
    assert client.calls("stack deploy") == []


def test_update_stops_if_broker_does_not_recover(fog, client, running):
    client.on("exec", STATUS, has="cluster_status")
    client.on("exec", QUEUES, SHORT, has="list_queues")
    code, _, err = fog("update", "--file", STACK, "--step", "1")
    assert code == 1
    assert order(client)[:2] == ["?", "rabbitmq1"]
    assert "rabbitmq2" not in order(client)
    assert err == Mentions("fogactors:", "rabbitmq1", 1)
    assert err == Mentions("rabbitmq2", "rabbitmq3", "redis")


def test_update_stops_if_broker_is_rolled_back(fog, client, running):
    whole(client)
    back = service("rabbitmq1", update="rollback_completed")
    found = [back, *running[1:]]
    on_services(client, (found, [task(each) for each in found]))
    code, _, err = fog("update", "--file", STACK)
    assert code == 1
    assert order(client) == ["?", "rabbitmq1"]
    assert err == Mentions("fogactors:", "rabbitmq1", "1/1", "rollback_completed")


def test_redis_rollback_prevents_executor_update(fog, client, running):
    whole(client)
    found = [service(name, update="rollback_completed") if name == "redis" else service(name) for name in NAMES]
    on_services(client, (found, [task(each) for each in found]))
    code, _, err = fog("update", "--file", STACK)
    assert code == 1
    assert [each for each in order(client) if each != "?"] == ["rabbitmq1", "rabbitmq2", "rabbitmq3", "redis"]
    assert err == Mentions("fogactors:", "redis", "1/1", "rollback_completed")
    assert err == Mentions("fog-node-1", "fog-node-2", "fog-node-3")


def test_tier_rollback_does_not_block_other_services(fog, client, running):
    whole(client)
    found = [service(name, update="rollback_completed") if name == TIERS[0] else service(name) for name in NAMES]
    on_services(client, (found, [task(each) for each in found]))
    code, _, err = fog("update", "--file", STACK)
    assert code == 1
    *before, last = [each for each in order(client) if each != "?"]
    assert before == ["rabbitmq1", "rabbitmq2", "rabbitmq3", "redis", *TIERS]
    assert last.split("+") == [name for name in NAMES if name != TIERS[0]]  # Otherwise, Docker would retry the tier.
    assert err == Mentions("fogactors:", "fog-node-1", "1/1", "rollback_completed")
    assert err.endswith("; other services were updated\n")


def test_update_continues_past_tiers_on_unavailable_host_and_then_fails(fog, client, running):
    whole(client)
    lost = {f"id-{name}" for name in TIERS[1:]}
    tasks = [task(each, "pending", err=NO_NODE) if each["ID"] in lost else task(each) for each in running]
    on_services(client, (running, tasks))
    code, _, err = fog("update", "--file", STACK, "--step", "1")
    assert code == 1
    assert [each for each in order(client) if each != "?"][-5:] == ["redis", *TIERS, "all"]
    said = f"fog-node-2 0/1, {NO_NODE}; fog-node-3 0/1, {NO_NODE}"
    assert err.splitlines()[4:] == [
        *TIERS,
        "other services",
        Mentions(said),
        Mentions("fogactors:", "fog-node-2", "fog-node-3", 1, said, "docker service ps"),
    ]


def test_error_lists_failed_tiers_and_failed_services(fog, client, running):
    whole(client)
    late = (TIERS[0], "dlq-reaper")
    found = [service(name, update="paused") if name in late else service(name) for name in NAMES]
    on_services(client, (found, [task(each) for each in found]))
    code, _, err = fog("update", "--file", STACK)
    assert code == 1
    assert err == Mentions("fogactors:", "fog-node-1", "1/1", "paused")
    assert err == Mentions("dlq-reaper", "1/1", "paused")


def test_update_requires_deployed_stack(fog, client, running):
    on_services(client, ([], []))
    code, _, err = fog("update", "--file", STACK)
    assert code == 2
    assert err == Mentions("rabbitmq1", "rabbitmq2", "rabbitmq3", "make up")


def test_update_requires_local_broker(fog, client, running):
    client.on("ps", "")
    code, _, err = fog("update", "--file", STACK)
    assert code == 2
    assert err == Mentions("rabbitmq1", "rabbitmq2", "rabbitmq3")
    assert client.calls("stack deploy") == []


@pytest.mark.system
def test_expired_certificate_blocks_update(fog, client, running, monkeypatch):
    monkeypatch.setenv("FOG_TLS", "on")
    create_certs(Path("certs"))
    set_expiry(Path("certs/server.crt"), Path("certs/ca.crt"), time.time() - 60)
    code, _, err = fog("update", "--file", STACK)
    assert (code, err) == (2, Mentions("certs/server.crt", "make certs"))
    assert client.calls("stack deploy") == []
