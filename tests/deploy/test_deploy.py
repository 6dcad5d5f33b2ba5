"""`make up`, `status`, `scale`, `logs`, `down`, against a scripted docker client."""

from __future__ import annotations

import hashlib
import json
import shutil
from itertools import count
from pathlib import Path
from types import SimpleNamespace

import pytest

from swarm import deploy
from swarm.docker import Docker, DockerFailed, service_states, wait_converged
from swarm.env import COOKIE, PASSWORDS, generated, read_env
from swarm.stack import read_stack
from tests.deploy.client import node, on_five, on_nodes, on_services, service, task
from tests.deploy.test_inside import QUEUES, STATUS
from tests.support.errors import Mentions, raises

ROOT = Path(__file__).parents[2]
STACK = str(ROOT / "swarm" / "stack.yml")
NAMES = list(read_stack(Path(STACK), {}).services)


@pytest.fixture
def env(fog):
    """Write a complete .env file to the working directory, and return its passwords."""
    made = generated(PASSWORDS)
    Path(".env").write_text("".join(f"{name}={value}\n" for name, value in made.items()) + "MQ_ADMIN_USER=root\n")
    return made


def is_converged(*names: str, **changed) -> tuple[list, list]:
    found = [service(name, **changed) for name in names]
    return found, [task(each) for each in found]


def empty_swarm(client) -> None:
    client.on("secret ls", "")
    client.on("secret create", "id\n")
    client.on("stack deploy", "Creating network fog-network\n")
    on_five(client)


def test_deploy_creates_secrets_without_exposing_passwords(fog, client, env):
    empty_swarm(client)
    on_services(client, ([], []), is_converged(*NAMES))
    code, out, err = fog("deploy", "--file", STACK)
    assert (code, err) == (0, "")
    assert out.startswith("Creating network fog-network\n")
    assert "rabbitmq1" in out
    (call,) = client.calls("stack deploy")
    assert call.words == ["stack", "deploy", "--with-registry-auth", "-c", STACK, "fog"]
    made = {call.words[-2]: call.stdin for call in client.calls("secret create")}
    del env["FOG_REDIS_PEER_PASS"]  # Only a replicated Redis needs it.
    of_users = env.keys() - {"REDIS_PASS", COOKIE, "FOG_CONSOLE_TOKEN"}
    hashes = {hashlib.sha256(env[name].encode()).hexdigest() for name in of_users}
    assert sorted(made.values()) == sorted([*env.values(), *hashes])
    names = {name: value for name, value in call.environment.items() if name.startswith("FOG_SECRET_")}
    assert set(names.values()) == set(made)
    assert call.environment["MQ_ADMIN_USER"] == "root"
    hashes = {name: value for name, value in call.environment.items() if name.startswith("FOG_CONFIG_")}
    assert hashes == read_stack(Path(STACK), {}).config_hashes()
    shown = [out, err, *(word for call in client.calls() for word in call.words), *call.environment.values()]
    assert not any(value in text for value in env.values() for text in shown)


def test_settings_that_lack_a_user_are_rejected_before_any_change(fog, client, env):
    shutil.copytree(ROOT / "swarm", "swarm")
    lines = (ROOT / "actors.toml").read_text().splitlines(keepends=True)
    Path("actors.toml").write_text("".join(line for line in lines if not line.startswith("submitter2")))
    empty_swarm(client)
    code, _, err = fog("deploy", "--file", "swarm/stack.yml")
    assert code != 0
    assert err == Mentions("actors.toml", "[users]", "submitter2")
    assert client.calls("secret create") == client.calls("stack deploy") == []


def test_first_deployment_waits_for_the_broker_cluster(fog, client, env):
    empty_swarm(client)
    on_services(client, ([], []), ([], []), is_converged(*NAMES))
    client.on("ps", "c0ffee\n")
    client.on("exec", STATUS, has="cluster_status")
    client.on("exec", "[]", QUEUES, has="list_queues")
    code, _, err = fog("deploy", "--file", STACK)
    assert (code, err) == (0, Mentions("waiting for the cluster", "no queues"))


def test_slow_cluster_query_does_not_cause_a_long_pause(fog, client, env, monkeypatch):
    pauses = list[float]()
    monkeypatch.setattr(deploy, "time", SimpleNamespace(monotonic=count(step=40).__next__, sleep=pauses.append))
    empty_swarm(client)
    on_services(client, ([], []), ([], []), is_converged(*NAMES))
    client.on("ps", "c0ffee\n")
    client.on("exec", STATUS, has="cluster_status")
    client.on("exec", "[]", QUEUES, has="list_queues")
    assert fog("deploy", "--file", STACK)[0] == 0
    assert pauses == [15]


def test_deploy_passes_the_payload_url_as_a_secret(fog, client, env):
    url = "s3://key:bucket-password@bucket/fog"
    Path(".env").write_text(f"{Path('.env').read_text()}FOG_PAYLOADS_URL={url}\n")
    empty_swarm(client)
    on_services(client, ([], []), is_converged(*NAMES))
    code, out, err = fog("deploy", "--file", STACK)
    assert (code, err) == (0, "")
    (call,) = client.calls("stack deploy")
    assert str(Path(STACK).with_name("payloads.yml")) in call.words
    made = {each.words[-2]: each.stdin for each in client.calls("secret create")}
    assert made[call.environment["FOG_SECRET_PAYLOADS_URL"]] == url
    assert not any("bucket-password" in text for text in (out, *call.words, *call.environment.values()))


def test_first_deploy_rejects_unsuitable_nodes(fog, client, env):
    empty_swarm(client)
    on_nodes(client, node("m1", manager=True, labels={"manager-master": "true"}, engine="19.3.1"))
    on_services(client, ([], []))
    code, _, err = fog("deploy", "--file", STACK)
    assert code == 2
    assert err == (Mentions("m1", "19.3.1", "20.10", 5, "make doctor", "--no-doctor"))
    assert client.calls("secret create") == client.calls("stack deploy") == []
    on_services(client, ([], []), is_converged(*NAMES))
    assert fog("deploy", "--file", STACK, "--no-doctor")[0] == 0


def test_unavailable_host_does_not_block_redeploy(fog, client, env):
    empty_swarm(client)
    on_nodes(client, node("m1", manager=True, ready=False))
    on_services(client, is_converged(*NAMES))
    code, _, err = fog("deploy", "--file", STACK)
    assert code == 0
    assert err == Mentions("error", "m1", "drained")


def test_deploy_generates_missing_passwords(fog, client):
    empty_swarm(client)
    on_services(client, ([], []), is_converged(*NAMES))
    Path(".env").write_text("REDIS_PASS=kX9-w2-0123456789\n")
    code, _, err = fog("deploy", "--file", STACK)
    assert code == 0
    assert err == Mentions(".env", 13, "RABBITMQ_ERLANG_COOKIE")
    assert set(read_env(Path(".env"))) == set(PASSWORDS)


@pytest.mark.parametrize("value", ["", "changeme", "your_admin_password_here", "xxxxxxxxxxxxxxxx", "<password>"])
def test_deploy_rejects_placeholders_before_making_changes(fog, client, env, value):
    with Path(".env").open("a") as file:
        file.write(f"MQ_ADMIN_PASS={value}\n")
    before = Path(".env").read_text()
    code, out, err = fog("deploy", "--file", STACK)
    assert (code, out) == (2, "")
    assert err == Mentions("make secrets", "--renew MQ_ADMIN_PASS")
    assert err.count("\n") == 1
    assert client.calls() == []
    assert Path(".env").read_text() == before


def test_deploy_rejects_cookie_change_while_brokers_run(fog, client, env):
    empty_swarm(client)
    on_services(client, is_converged("rabbitmq1", secrets={"erlang_cookie": "fog_erlang_cookie_00000000"}))
    code, _, err = fog("deploy", "--file", STACK)
    assert code == 2
    assert err == Mentions("fogactors:", "fog_erlang_cookie_00000000")
    assert client.calls("stack deploy") == []
    assert client.calls("secret create") == []


def test_deploy_preserves_replica_counts(fog, client, env):
    empty_swarm(client)
    found = [service(name, replicas=3 if name == "fog-node-1" else 1) for name in NAMES]
    tasks = [task(each, at=str(n)) for each in found for n in range(3 if each["ID"] == "id-fog-node-1" else 1)]
    on_services(client, (found, tasks))
    assert fog("deploy", "--file", STACK)[0] == 0
    (call,) = client.calls("stack deploy")
    extra = [json.loads(text) for name, text in call.files.items() if name != STACK]
    assert extra == [{"version": "3.9", "services": {"fog-node-1": {"deploy": {"replicas": 3}}}}]


@pytest.mark.system
def test_deploy_with_tls_requires_certificates(fog, client, env, monkeypatch, tmp_path):
    empty_swarm(client)
    on_services(client, ([], []), is_converged("a"))
    (tmp_path / "stack.yml").write_text("services: {a: {image: x}}\n")
    (tmp_path / "tls.yml").write_text("secrets: {tls_ca: {external: true}, tls_cert: {}, tls_key: {}}\n")
    monkeypatch.setenv("FOG_TLS", "on")
    words = ("deploy", "--file", str(tmp_path / "stack.yml"), "--json")
    code, _, err = fog(*words)
    assert (code, err) == (2, Mentions("certs/ca.crt", "make certs"))
    assert fog("certs")[0] == 0
    code, out, _ = fog(*words)
    assert code == 0
    assert [name.rpartition("_")[0] for name in json.loads(out)["secrets_made"]] == [
        "fog_tls_ca",
        "fog_tls_cert",
        "fog_tls_key",
    ]
    (call,) = client.calls("stack deploy")
    assert call.environment["FOG_MANAGEMENT_PORT"] == "15671"
    assert [word for word in call.words if word.endswith(".yml")] == [
        str(tmp_path / "stack.yml"),
        str(tmp_path / "tls.yml"),
    ]


def test_unknown_secret_is_reported(fog, client, env, tmp_path):
    empty_swarm(client)
    on_services(client, ([], []))
    (tmp_path / "stack.yml").write_text("services: {}\nsecrets: {mine: {external: true}}\n")
    code, _, err = fog("deploy", "--file", str(tmp_path / "stack.yml"))
    assert code == 2
    assert err == Mentions("stack.yml", "mine")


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
    with raises(DockerFailed, "redis", "1/1", "rollback_completed"):
        wait_converged(Docker(poll_s=0.01), "fog", ["redis"], 600)


def test_wait_retries_during_leader_election(client):
    on_services(client, is_converged("redis"))
    client.on("service ls", err="The swarm does not have a leader.", code=1)
    with raises(DockerFailed, 0.05, "docker service ls", "does not have a leader"):
        wait_converged(Docker(poll_s=0.01), "fog", ["redis"], 0.05)


def test_scale_waits_for_new_replicas(fog, client):
    client.on("service scale", "")
    found = service("fog-node-1", replicas=2)
    on_services(client, ([found], [task(found)]), ([found], [task(found), task(found, at="2")]))
    code, out, err = fog("scale", "fog-node-1=2", "--file", STACK, "--json")
    assert (code, err) == (0, Mentions("fog-node-1", "1/2"))
    assert json.loads(out)[0]["running"] == 2
    assert [call.words[2:] for call in client.calls("service scale")] == [["--detach", "fog_fog-node-1=2"]]


@pytest.mark.parametrize(
    ("word", "wrong"),
    [
        ("rabbitmq1=2", ("rabbitmq1", "fog-node-1", "fog-node-2", "fog-node-3")),
        ("fog-node-1", "expected SERVICE=N, e.g. fog-node-1=3, got 'fog-node-1'"),
        ("fog-node-1=-1", "expected SERVICE=N, e.g. fog-node-1=3, got 'fog-node-1=-1'"),
    ],
)
def test_scale_rejects_invalid_arguments(fog, client, word, wrong):
    code, _, err = fog("scale", "--file", STACK, "--", word)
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
