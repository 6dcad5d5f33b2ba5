"""A rolling update restarts one broker at a time and waits for recovery, then Redis, and then the other services."""

from __future__ import annotations

from itertools import count
from types import SimpleNamespace

import pytest

from fogactors.deploy import project, servers
from tests.deploy.swarm import NO_NODE, write
from tests.deploy.test_inside import NODES, QUEUES, STATUS
from tests.support.errors import Mentions

pytestmark = pytest.mark.expensive
SHORT = [{**QUEUES[0], "online": NODES[:2]}]
ONE_MISSES = {**STATUS, "running_nodes": NODES[:2]}
ITS_OWN = [{**QUEUES[0], "online": NODES[:2]}, {**QUEUES[1], "members": NODES[:2], "online": NODES[:2]}]
AFTER_BROKERS = ["redis", "fog-node-1", "fog-node-2", "fog-node-3", "dlq-reaper"]


@pytest.fixture(autouse=True)
def new_version(deployed):
    """Select other fogactors images for all services."""
    write(".env", "FOG_VERSION=2\nFOG_TASKS_VERSION=2\n")


def cluster_reports(client, statuses, queues) -> None:
    client.on("exec", *statuses, has="cluster_status")
    client.on("exec", *queues, has="list_queues")


def order(swarm) -> list[str]:
    """Return the first service of each deployment, and `?` for each replica check."""
    deployments = iter(swarm.deployments)
    calls = [
        call for call in swarm.client.calls() if call.words[:2] == ["stack", "deploy"] or "list_queues" in call.words
    ]
    steps = [next(deployments)[0] if call.words[0] == "stack" else "?" for call in calls]
    return [step for step in steps if step != "settings"]


def test_brokers_update_sequentially_and_wait_for_replicas(fog, client, deployed):
    # After the first update, the cluster lacks a member, then a replica, and then recovers.
    cluster_reports(client, [STATUS, ONE_MISSES, STATUS], [QUEUES, SHORT, SHORT, QUEUES])
    code, _, err = fog("up")
    assert code == 0
    assert order(deployed) == ["?", "rabbitmq1", "?", "?", "?", "rabbitmq2", "?", "rabbitmq3", "?", *AFTER_BROKERS]
    assert err == Mentions("rabbit@rabbitmq3", "dlq")


def test_slow_cluster_query_does_not_cause_a_long_pause(fog, client, monkeypatch):
    pauses = list[float]()
    monkeypatch.setattr(servers, "time", SimpleNamespace(monotonic=count(step=40).__next__, sleep=pauses.append))
    cluster_reports(client, [STATUS], [QUEUES, SHORT, QUEUES])
    assert fog("up")[0] == 0
    assert pauses == [15]


@pytest.mark.parametrize(
    ("status", "queues", "missing"),
    [
        (STATUS, SHORT, (1, "dlq")),
        ({**STATUS, "running_nodes": NODES[:1]}, [], (1, 3, "rabbit@rabbitmq2", "rabbit@rabbitmq3")),
        (ONE_MISSES, [{**QUEUES[0], "online": NODES[:1]}], (2, 3, "rabbit@rabbitmq3", 1, "dlq")),
        ({**ONE_MISSES, "partitions": {NODES[0]: [NODES[1]]}}, QUEUES, ("rabbit@rabbitmq3", "partition")),
    ],
)
def test_degraded_cluster_blocks_update(fog, client, deployed, status, queues, missing):
    cluster_reports(client, [status], [queues])
    code, _, err = fog("up")
    assert (code, err) == (2, Mentions(missing, "--all-at-once"))
    assert not deployed.changed_anything


def test_degraded_cluster_does_not_block_new_application_code(fog, client, deployed):
    write(".env", "FOG_VERSION=\n")
    cluster_reports(client, [ONE_MISSES], [SHORT])
    assert fog("up")[0] == 0
    assert order(deployed) == ["fog-node-1", "fog-node-2", "fog-node-3"]


def test_stopped_broker_is_updated_first(fog, client, deployed):
    """After a mistake in rabbitmq.conf, the sentinel keeps running, so Docker does not roll the service back."""
    cluster_reports(client, [ONE_MISSES, ONE_MISSES, STATUS], [ITS_OWN, ITS_OWN, QUEUES])
    code, _, err = fog("up")
    assert (code, err) == (0, Mentions("rabbitmq3 is not running"))
    assert order(deployed) == ["?", "rabbitmq3", "?", "?", "rabbitmq1", "?", "rabbitmq2", "?", *AFTER_BROKERS]


def test_peers_are_queried_when_local_broker_is_down(fog, client, deployed):
    client.on("exec", err="Error: unable to connect to node rabbit@rabbitmq1\n", code=69, has="cluster_status")
    before = ({**STATUS, "running_nodes": NODES[1:]}, QUEUES)
    client.on("exec c0ffee", *before, *(STATUS, QUEUES) * 3, has="rabbit@rabbitmq3")
    assert fog("up")[0] == 0
    assert [step for step in order(deployed) if step != "?"] == ["rabbitmq1", "rabbitmq2", "rabbitmq3", *AFTER_BROKERS]


def test_unresponsive_brokers_block_update(fog, client, deployed):
    client.on("exec", err="Error: unable to connect\n", code=69, has="cluster_status")
    code, _, err = fog("up")
    assert (code, err) == (2, Mentions("no broker responded", "--all-at-once"))
    assert deployed.deployments == []


def test_broker_without_host_fails_update_immediately(fog, client, deployed):
    cluster_reports(client, [ONE_MISSES], [ITS_OWN])
    deployed.stranded.add("rabbitmq3")
    code, _, err = fog("up")
    assert (code, err) == (2, Mentions("rabbitmq3", NO_NODE, "fogactors deploy label"))
    assert deployed.deployments == []


def test_all_at_once_does_not_wait_for_a_broker_without_host(fog, client, deployed):
    cluster_reports(client, [ONE_MISSES], [ITS_OWN])
    deployed.stranded.add("rabbitmq3")
    assert fog("up", "--all-at-once")[0] == 1
    assert order(deployed) == ["rabbitmq1", "redis", "fog-node-1"]


def test_update_stops_if_broker_does_not_recover(fog, client, deployed):
    cluster_reports(client, [STATUS], [QUEUES, SHORT])
    code, _, err = fog("up", "--wait", "0.05")
    assert (code, err) == (1, Mentions("dlq", "remaining services were not updated"))
    assert set(order(deployed)) == {"?", "rabbitmq1"}


@pytest.mark.parametrize("server", ["rabbitmq1", "redis"])
def test_update_stops_if_server_is_rolled_back(fog, deployed, server):
    deployed.is_broken = lambda name, _: name == server
    code, _, err = fog("up")
    assert (code, err) == (1, Mentions(f"{server} did not start"))
    assert order(deployed)[-1] == server


def test_rolling_update_cannot_skip_waiting(fog, deployed):
    code, _, err = fog("up", "--wait", "0")
    assert (code, err) == (2, Mentions("--all-at-once"))
    assert deployed.deployments == []


def test_update_requires_local_broker(fog, client, deployed):
    client.on("ps", "")
    code, _, err = fog("up")
    assert (code, err) == (2, Mentions("rabbitmq1", "rabbitmq2", "rabbitmq3"))
    assert deployed.deployments == []


def test_new_cookie_is_rejected_while_brokers_run(fog, deployed):
    fog("secrets", "--renew", "RABBITMQ_ERLANG_COOKIE")
    code, _, err = fog("up", "--all-at-once")
    assert (code, err) == (2, Mentions("fog_erlang_cookie_", "fogactors deploy down"))
    assert not deployed.changed_anything


def test_new_format_is_rejected_while_the_stack_runs(fog, deployed, monkeypatch):
    monkeypatch.setattr(project, "FORMAT", project.FORMAT + 1)
    code, _, err = fog("up")
    assert (code, err) == (2, Mentions("another format", "fogactors deploy down"))
    assert not deployed.changed_anything


@pytest.mark.system
def test_enabling_tls_requires_all_at_once(fog, deployed):
    write(".env", "FOG_TLS=on\n")
    fog("certs")
    code, _, err = fog("up")
    assert (code, err) == (2, Mentions("FOG_TLS", "--all-at-once"))
    assert fog("up", "--all-at-once")[0] == 0
