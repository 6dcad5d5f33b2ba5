"""Tests of the commands with FOG_REDIS_REPLICATED=on. tests/images/test_member.py tests the members themselves."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from swarm.certs import create_certs
from swarm.env import PASSWORDS, generated
from swarm.stack import MEMBERS, REPLICATED, SENTINEL_URL, read_stack
from tests.deploy.client import on_five, on_services, service, task
from tests.deploy.test_update import STACK, whole
from tests.images.conf import IMAGES
from tests.support.errors import Mentions

ON = {REPLICATED: "on"}
NAMES = list(read_stack(Path(STACK), ON).services)
OLD_SECRET = "fog_redis_peer_password_0123abcd"  # noqa: S105


def status(*down: str, primary: str = "redis2") -> dict[str, object]:
    """Return the output of `member.py status` on the host of redis1."""
    roles = {name: "waiting" if name in down else "primary" if name == primary else "replica" for name in MEMBERS}
    in_sync = [name for name in MEMBERS if name not in down]
    problems = [f"{name} is waiting" for name in down]
    return {"member": "redis1", "primary": primary, "roles": roles, "in_sync": in_sync, "problems": problems}


def run_services(client, names, **changed) -> None:
    found = [service(name, **changed) for name in names]
    on_services(client, (found, [task(each) for each in found]))


def deployed(client) -> list[str]:
    """Return the members in the order in which they were deployed individually."""
    found = [list(json.loads(next(iter(call.files.values())))["services"]) for call in client.calls("stack deploy")]
    return [names[0] for names in found if names[0] in MEMBERS]


@pytest.fixture(autouse=True)
def replicated(fog, client):
    """Simulate a healthy stack with a replicated Redis, as seen from the host of redis1."""
    Path(".env").write_text("".join(f"{name}={value}\n" for name, value in (generated(PASSWORDS) | ON).items()))
    on_five(client)
    run_services(client, NAMES)
    whole(client)
    for start in ("secret ls", "secret create", "stack deploy", "service scale", "service rm"):
        client.on(start)
    client.on("ps", "c0ffee\n")
    client.on("ps --quiet --no-trunc --filter label=com.docker.swarm.service.name=fog_redis", "")
    client.on("exec", status(), has="member.py")


def test_members_inherit_single_redis_on_separate_hosts():
    single, stack = read_stack(Path(STACK), {}), read_stack(Path(STACK), ON)
    assert stack.stores == list(MEMBERS)
    assert [stack.constraint(name) for name in MEMBERS] == [stack.constraint(name) for name in stack.brokers]
    volumes = [stack.services[name]["volumes"][0]["source"] for name in MEMBERS]
    assert volumes[0] == single.services["redis"]["volumes"][0]["source"]
    assert len(set(volumes) & stack.documents[0]["volumes"].keys()) == 3
    for name in MEMBERS:
        assert stack.services[name]["environment"].items() > single.services["redis"]["environment"].items()


def test_tls_applies_to_every_member_but_not_to_its_socket():
    _, tls = read_stack(Path(STACK), ON | {"FOG_TLS": "on"}).documents
    assert "redis" not in tls["services"]
    for name in MEMBERS:
        assert "--tls-port" in tls["services"][name]["command"]
        assert "--tls" not in tls["services"][name]["environment"]["REDIS_CLI_OPTIONS"]


def test_member_memory_limit_covers_fork_and_replication_buffers():
    assert "\nmaxmemory 512mb\n" in (IMAGES / "redis/redis.conf").read_text()
    assert read_stack(Path(STACK), ON).memory_mb("redis1") > 2 * 512 + 128 + 16


def test_single_redis_stops_before_members_start(fog, client):
    run_services(client, [*NAMES, "redis"])
    client.on("service ps", "Running 1 hour ago: fog_redis.1 on m1\n", "Shutdown 1 second ago: fog_redis.1 on m1\n")
    assert fog("deploy", "--file", STACK, "--no-doctor")[0] == 0
    steps = [call.words[1] for call in client.calls() if call.words[0] == "service" or "deploy" in call.words]
    assert [each for each in steps if each != "ls"] == ["scale", "ps", "ps", "rm", "deploy"]
    assert client.calls("stack deploy")[0].environment["FOG_STORE_URL"] == SENTINEL_URL


@pytest.mark.parametrize("command", ["deploy", "update"])
def test_return_to_single_redis_is_rejected(fog, client, monkeypatch, command):
    monkeypatch.setenv(REPLICATED, "off")
    client.on("secret ls", f"{OLD_SECRET}\n")
    code, _, err = fog(command, "--file", STACK, *(["--no-doctor"] if command == "deploy" else []))
    assert (code, err) == (2, Mentions(REPLICATED, "make backup", OLD_SECRET))
    assert not client.calls("stack deploy")


@pytest.mark.system
def test_certificate_without_member_names_is_rejected(fog, client, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr("swarm.certs.NAMES", ("redis",))
        create_certs(Path("certs"), ["10.0.0.11"])
    monkeypatch.setenv("FOG_TLS", "on")
    code, _, err = fog("deploy", "--file", STACK, "--no-doctor")
    assert (code, err) == (2, Mentions("redis1", "make certs"))


def test_update_cannot_enable_replication(fog, client):
    run_services(client, read_stack(Path(STACK), {}).services)
    code, _, err = fog("update", "--file", STACK)
    assert (code, err) == (2, Mentions(REPLICATED, "make up"))
    assert not client.calls("secret create")


def test_update_restarts_primary_last_and_waits_for_each_member(fog, client):
    client.on("exec", status(), status(), status("redis1"), status(), has="member.py")
    code, _, err = fog("update", "--file", STACK)
    assert code == 0
    assert deployed(client) == ["redis1", "redis3", "redis2"]
    assert err.index("redis1 is waiting") < err.index("redis3 (replica)")


def test_update_aborts_if_failed_member_does_not_recover(fog, client):
    client.on("exec", status("redis3"), has="member.py")
    code, _, err = fog("update", "--file", STACK, "--step", "1")
    assert (code, err) == (1, Mentions("redis3 is waiting"))
    assert deployed(client) == ["redis3"]


def test_update_is_rejected_without_majority(fog, client):
    client.on("exec", status("redis1", "redis3"), has="member.py")
    assert fog("update", "--file", STACK)[0] == 2
    assert not client.calls("stack deploy")


def test_members_accept_new_password_before_any_of_them_uses_it(fog, client):
    run_services(client, NAMES, secrets={"redis_peer_password": OLD_SECRET})
    assert fog("update", "--file", STACK)[0] == 0
    keys = ("FOG_SECRET_REDIS_PEER_PASSWORD", "FOG_SECRET_REDIS_PEER_ACCEPTED")
    is_old = [tuple(call.environment[key] == OLD_SECRET for key in keys) for call in client.calls("stack deploy")]
    assert is_old[3:12] == [(True, False)] * 3 + [(False, True)] * 3 + [(False, False)] * 3


def test_backup_of_outdated_member_is_rejected(fog, client):
    client.on("exec", status("redis1"), has="member.py")
    code, _, err = fog("backup", "--file", STACK)
    assert (code, err) == (2, Mentions("redis1", "redis2"))
