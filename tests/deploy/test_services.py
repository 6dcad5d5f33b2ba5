"""Waiting for services, and the commands `scale`, `logs` and `down`."""

from __future__ import annotations

import json

import pytest

from fogactors.deploy.docker import Docker, DockerFailed, service_states, wait_converged
from tests.deploy.client import on_services, service, task
from tests.deploy.swarm import write
from tests.support.errors import Mentions, raises


def is_converged(*names: str, **changed) -> tuple[list, list]:
    found = [service(name, **changed) for name in names]
    return found, [task(each) for each in found]


def test_swarm_task_with_outdated_image_does_not_count_as_running(client):
    new = service("redis", image="redis:2", update="updating")
    on_services(client, ([new], [task(new, image="redis:1")]))
    (state,) = service_states(Docker(), "fog")
    assert (state.running, state.wanted, state.is_converged, state.hosts) == (0, 1, False, ("m1",))


def test_wait_reports_progress_until_services_converge(client):
    new = service("redis", image="redis:2", update="updating")
    failed = task(new, "failed", err="no space left", at="2")
    on_services(
        client,
        ([], []),
        ([new], [task(new, image="redis:1")]),
        ([new], [failed]),
        ([service("redis", image="redis:2", update="completed")], [failed, task(new, at="3")]),
    )
    told: list[str] = []
    (state,) = wait_converged(Docker(poll_s=0.01), "fog", ["redis"], 20, told.append)
    assert told == [
        Mentions("redis"),
        Mentions("redis", "0/1", "updating"),
        Mentions("redis", "0/1", "no space left"),
    ]
    assert (str(state), state.is_converged) == ("redis 1/1", True)


def test_wait_timeout_lists_missing_services(client):
    down = service("redis")
    on_services(client, ([down], [task(down, "failed", err="old", at="1"), task(down, "failed", err="new", at="2")]))
    with raises(DockerFailed, 0.05, "redis", "0/1", "new", "rabbitmq1"):
        wait_converged(Docker(poll_s=0.01), "fog", ["redis", "rabbitmq1"], 0.05)


def test_wait_fails_immediately_after_rollback(client):
    on_services(client, is_converged("redis", update="rollback_completed"))
    with raises(DockerFailed, "redis did not start"):
        wait_converged(Docker(poll_s=0.01), "fog", ["redis"], 600)


def test_failure_of_an_earlier_release_is_not_reported_as_the_cause(client):
    worker = service("worker", update="rollback_completed")
    old = task(worker, "failed", err="exit (2)", at="1")
    on_services(client, ([worker], [old]))
    [before] = service_states(Docker(), "fog")
    on_services(client, ([worker], [old, task(worker, "complete", at="2"), task(worker, at="0")]))
    with raises(DockerFailed, "worker", "healthy"):
        wait_converged(Docker(poll_s=0.01), "fog", ["worker"], 600, earlier=before.failures)


def test_finished_job_counts_as_up(client):
    job = service("migrate")
    job["Spec"]["TaskTemplate"]["RestartPolicy"] = {"Condition": "on-failure"}
    on_services(client, ([job], [task(job, "complete")]))
    [state] = service_states(Docker(), "fog")
    assert (state.is_converged, state.failures) == (True, ())


def test_wait_retries_during_leader_election(client):
    on_services(client, is_converged("redis"))
    client.on("service ls", err="The swarm does not have a leader.", code=1)
    with raises(DockerFailed, 0.05, "docker service ls", "does not have a leader"):
        wait_converged(Docker(poll_s=0.01), "fog", ["redis"], 0.05)


def test_replica_count_survives_a_new_release(fog, deployed):
    code, out, _ = fog("scale", "fog-node-1=3", "--json")
    assert (code, json.loads(out)[0]["running"]) == (0, 3)
    deployed.image_id = "2" * 64
    assert fog("up")[0] == 0
    assert deployed.definitions["fog-node-1"]["deploy"]["replicas"] == 3


def test_replica_count_in_override_file_takes_precedence(fog, deployed):
    fog("scale", "fog-node-1=3")
    write("stack.override.yml", "services: {fog-node-1: {deploy: {replicas: 0}}}")
    _, out, _ = fog("up", "--json")
    assert json.loads(out)["changes"] == [{"service": "fog-node-1", "action": "scale", "reasons": [Mentions(3, 0)]}]


@pytest.mark.parametrize(
    ("word", "wrong"),
    [
        ("rabbitmq1=2", ("rabbitmq1", "fog-node-1", "fog-node-2", "fog-node-3")),
        ("fog-node-1", "expected SERVICE=N, e.g. fog-node-1=3, got 'fog-node-1'"),
        ("fog-node-1=-1", "expected SERVICE=N, e.g. fog-node-1=3, got 'fog-node-1=-1'"),
    ],
)
def test_scale_rejects_invalid_arguments(fog, client, deployed, word, wrong):
    code, _, err = fog("scale", "--", word)
    assert (code, err) == (2, Mentions(wrong))
    assert client.calls("service scale") == []


def test_logs_delegates_to_docker_service_logs(fog, client):
    client.on("service ls", "fog_redis\nfog_rabbitmq1\n")
    client.on("service logs", "a line\n")
    assert fog("logs", "redis", "--tail", "5", "--since", "10m")[0] == 0
    assert [call.words for call in client.calls("service logs")] == [
        ["service", "logs", "--tail", "5", "--since", "10m", "fog_redis"]
    ]
    client.forget()
    assert fog("logs")[0] == 0
    assert [call.words[-1] for call in client.calls("service logs")] == ["fog_rabbitmq1", "fog_redis"]
    code, _, err = fog("logs", "x")
    assert (code, err) == (2, Mentions("'x'", "fog", "rabbitmq1", "redis"))
    assert fog("logs", "-f")[2] == Mentions("--follow", "rabbitmq1", "redis")


def test_down_waits_until_services_network_and_containers_are_gone(fog, client):
    client.on("service ls", "fog_redis\n", "", "")
    client.on("network ls", "net\n", "net\n", "net\n", "")
    client.on("ps", "one\ntwo\n", "one\n", "")
    client.on("stack rm", "")
    client.on("network rm", err="network has active endpoints", code=1)
    code, out, err = fog("down")
    assert (code, out) == (0, Mentions("fog", "volumes"))
    assert err == "removing 1 services, 1 networks, 2 containers\n"
    assert len(client.calls("stack rm")) == 1
    assert len(client.calls("network rm")) == 2


def test_down_handles_missing_stack_and_timeout(fog, client):
    for each in ("service ls", "network ls", "ps"):
        client.on(each, "")
    assert fog("down", "--json")[:2] == (0, '{\n  "removed": false\n}\n')
    client.on("ps", "one\n")
    code, _, err = fog("down", "--wait", "1")
    assert code == 1
    assert err == Mentions(1, "containers", "docker stack rm fog")
