"""Tests of the commands that query the brokers and Redis inside their containers."""

from __future__ import annotations

import json

import pytest

from fogactors.deploy.inside import view_of
from tests.support.errors import Mentions

NODES = ["rabbit@rabbitmq1", "rabbit@rabbitmq2", "rabbit@rabbitmq3"]
STATUS = {"disk_nodes": NODES, "running_nodes": NODES, "alarms": [], "partitions": {}}
QUEUES = [
    {"name": "dlq", "type": "quorum", "members": NODES, "online": NODES},
    {"name": "dlq.parked", "type": "stream", "members": NODES, "online": NODES},
    {"name": "ctl.x", "type": "classic", "members": "", "online": ""},
]


@pytest.mark.parametrize(
    ("status", "queues", "lacking"),
    [
        ({}, QUEUES, []),
        (
            {"running_nodes": NODES[:2]},
            [{**QUEUES[0], "online": NODES[:2]}],
            [
                Mentions(2, 3),
                Mentions("rabbit@rabbitmq3"),
                Mentions(1, "dlq"),
            ],
        ),
        ({"disk_nodes": NODES[:1], "running_nodes": NODES[:1]}, [], [Mentions(1, 3)]),
        ({}, [{**QUEUES[0], "members": NODES[:2], "online": NODES[:2]}], [Mentions(1, "dlq")]),
        ({"alarms": [{"node": NODES[0], "resource": "memory"}]}, QUEUES, [Mentions("memory", "rabbit@rabbitmq1")]),
        (
            {"partitions": {NODES[0]: [NODES[1]], NODES[1]: []}},
            QUEUES,
            [Mentions("partition", "rabbit@rabbitmq1", "rabbit@rabbitmq2")],
        ),
    ],
)
def test_cluster_problems_are_reported(status, queues, lacking):
    assert view_of({**STATUS, **status}, queues, 3).lacking(3) == lacking


def test_rabbitmq_command_queries_local_broker_container(fog, client):
    client.on("ps", "", "c0ffee\n")
    client.on("exec", STATUS, f"Listing queues\n{json.dumps(QUEUES)}")
    client.on("service ls", "fog_rabbitmq1\nfog_rabbitmq2\nfog_rabbitmq3\n")
    code, out, err = fog("rabbitmq")
    assert (code, err) == (0, "")
    assert out == Mentions("queues", 2)
    asked = [call.words[4] for call in client.calls("ps")]
    assert asked == [f"label=com.docker.swarm.service.name=fog_rabbitmq{n}" for n in (1, 2)]
    first, second = client.calls("exec")
    assert first.words[1:3] == ["c0ffee", "sh"]
    assert first.words[6:] == ["rabbitmqctl", "-q", "cluster_status", "--formatter", "json"]
    assert second.words[6:11] == ["rabbitmqctl", "-q", "list_queues", "-p", "/fog"]


def test_command_fails_for_degraded_cluster_or_no_local_broker(fog, client):
    client.on("ps", "c0ffee\n")
    client.on("exec", {**STATUS, "running_nodes": NODES[:2]}, QUEUES)
    client.on("service ls", "fog_rabbitmq1\nfog_rabbitmq2\nfog_rabbitmq3\n")
    code, out, _ = fog("rabbitmq", "--json")
    assert code == 1
    assert json.loads(out)["lacking"][0] == Mentions(2, 3)
    client.on("ps", "")
    code, _, err = fog("rabbitmq")
    assert code == 2
    assert err == Mentions("rabbitmq1", "rabbitmq2", "rabbitmq3")


def test_redis_password_stays_inside_container(fog, client):
    client.on("ps", "c0ffee\n")
    client.on("exec", "PONG\n", "# Server\r\nredis_version:8.0.2\r\nmaxmemory_human:512.00M\r\n")
    code, out, err = fog("redis")
    assert (code, err) == (0, "")
    assert out.split() == ["ping", "PONG", "redis_version", "8.0.2", "maxmemory_human", "512.00M"]
    first = client.calls("exec")[0]
    assert first.words[-2:] == ["-e", "PING"]
    assert "$FOGACTORS_USERS__REDIS__PASSWORD_FILE" in first.words[4]
