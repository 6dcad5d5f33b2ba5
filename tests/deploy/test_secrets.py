"""Tests of `fogactors deploy secrets` and the secrets that a deployment creates."""

from __future__ import annotations

import json
from pathlib import Path

from fogactors.deploy.docker import Docker
from fogactors.deploy.env import PASSWORDS, generated, read_env, values_of
from fogactors.deploy.secrets import create, in_use, missing, of_certs, of_values, variable
from fogactors.errors import ConfigError
from tests.support.errors import Mentions, raises

GUESSED = "changeme"
VALUES = {name: f"value-of-{name}" for name in PASSWORDS}


def test_secret_names_depend_on_content_without_revealing_it():
    first, again = of_values("fog", VALUES), of_values("fog", VALUES)
    assert [each.name for each in first] == [each.name for each in again]
    changed = of_values("fog", {**VALUES, "REDIS_PASS": "another"})
    assert [each.key for each, other in zip(first, changed, strict=True) if each.name != other.name] == [
        "redis_password"
    ]
    same = of_values("fog", dict.fromkeys(PASSWORDS, "same"))
    assert len({each.name for each in same}) == len(same)
    for each in first:
        assert each.name.startswith(f"fog_{each.key}_")
        assert len(each.name) <= 64  # docker's limit
        assert each.content.decode() not in repr(each)


def test_missing_passwords_are_reported():
    with raises(ConfigError, "REDIS_PASS", "FOG_REAPER_PASS", "fogactors deploy secrets"):
        of_values("fog", {k: v for k, v in VALUES.items() if k not in ("REDIS_PASS", "FOG_REAPER_PASS")})


def test_create_sends_only_missing_secrets_through_stdin(client):
    wanted = of_values("fog", VALUES)
    client.on("secret ls", "".join(f"{each.name}\n" for each in wanted[2:]))
    client.on("config ls", "")
    client.on("secret create", "id\n")
    assert create(Docker(), "fog", wanted) == [each.name for each in wanted[:2]]
    calls = client.calls("secret create")
    assert [(call.words[-2:], call.stdin) for call in calls] == [
        ([each.name, "-"], each.content.decode()) for each in wanted[:2]
    ]
    assert not any(value in word for call in client.calls() for word in call.words for value in VALUES.values())


def test_certificates_become_secrets(tmp_path):
    with raises(ConfigError, "ca.crt", "fogactors deploy certs"):
        of_certs("fog", tmp_path, VALUES)
    for name in ("ca.crt", "server.crt", "server.key"):
        (tmp_path / name).write_text(name)
    found = of_certs("fog", tmp_path, VALUES)
    assert [(each.key, each.content) for each in found] == [
        ("tls_ca", b"ca.crt"),
        ("tls_cert", b"server.crt"),
        ("tls_key", b"server.key"),
    ]


def test_deployed_password_is_not_regenerated():
    values = values_of({"REDIS_PASS": "here"}, {})
    there = ["fog_redis_password_00000000", "fog_admin_password_0123abcd", "other_reaper_password_0123abcd"]
    with raises(ConfigError, "MQ_ADMIN_PASS", "fog_admin_password_0123abcd"):
        missing("fog", values, there)
    assert set(missing("other2", values, there)) == set(PASSWORDS) - {"REDIS_PASS"}
    renewed = missing("fog", values, there, renew=["MQ_ADMIN_PASS", "REDIS_PASS"])
    assert set(renewed) == set(PASSWORDS)
    with raises(ConfigError, "MQ_PASS", "REDIS_PASS"):
        missing("fog", values, [], renew=["MQ_PASS"])


def test_current_cookie_is_read_from_running_broker():
    mounted = [
        {"File": {"Name": "admin_password"}, "SecretName": "fog_admin_password_1"},
        {"File": {"Name": "erlang_cookie"}, "SecretName": "fog_erlang_cookie_1"},
    ]
    service = {"Spec": {"TaskTemplate": {"ContainerSpec": {"Secrets": mounted}}}}
    other = {"Spec": {"TaskTemplate": {"ContainerSpec": {}}}}
    assert list(in_use([other, service], "erlang_cookie")) == ["fog_erlang_cookie_1"]


def test_command_fills_env_file_without_printing_values(fog, client):
    client.on("secret ls", "")
    Path(".env").write_text(f"MQ_ADMIN_PASS={GUESSED}\n")
    code, out, err = fog("secrets")
    assert (code, err) == (0, "")
    values = read_env(Path(".env"))
    assert set(values) == set(PASSWORDS)
    assert values["MQ_ADMIN_PASS"] == GUESSED
    assert out.startswith(".env: 13 generated, 1 kept (REDIS_PASS, RABBITMQ_ERLANG_COOKIE, ")
    assert out == Mentions("MQ_ADMIN_PASS", "placeholder")
    code, out, _ = fog("secrets", "--json", "--renew", "MQ_ADMIN_PASS")
    assert code == 0
    assert json.loads(out)["made"] == ["MQ_ADMIN_PASS"]
    after = read_env(Path(".env"))
    assert after["MQ_ADMIN_PASS"] != GUESSED
    assert {k: v for k, v in after.items() if k != "MQ_ADMIN_PASS"} == {
        k: v for k, v in values.items() if k != "MQ_ADMIN_PASS"
    }
    assert not any(value in out for value in after.values())


def test_command_works_without_swarm(fog, client):
    client.on("secret ls", err="This node is not a swarm manager.", code=1)
    code, out, err = fog("secrets")
    assert code == 0
    assert "14 generated, 0 kept" in out
    assert err == Mentions("docker secret ls", "This node is")


def test_command_cannot_renew_password_set_in_environment(fog, client, monkeypatch):
    client.on("secret ls", "")
    monkeypatch.setenv("REDIS_PASS", generated(["x"])["x"])
    code, _, err = fog("secrets", "--renew", "REDIS_PASS")
    assert (code, err) == (
        2,
        Mentions("REDIS_PASS", ".env"),
    )
    assert not Path(".env").exists()


def test_stack_file_references_each_secret_variable():
    stack = "".join(path.read_text() for path in (Path(__file__).parents[2] / "swarm").glob("*.yml"))
    for each in of_values("fog", VALUES):
        assert f"${{{variable(each.key)}:-" in stack
