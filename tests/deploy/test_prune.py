"""Superseded secrets and configs are removed after a successful deployment, except for the previous version."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

from swarm.env import PASSWORDS, generated
from swarm.secrets import superseded
from swarm.stack import read_stack
from tests.deploy.client import on_five, on_services, service, task
from tests.support.errors import Mentions

STACK = str(Path(__file__).parents[2] / "swarm" / "stack.yml")
NAMES = list(read_stack(Path(STACK), {}).services)


def made(name: str, day: int, *, key: str = "") -> dict[str, Any]:
    """Return a secret or config in `docker inspect` format."""
    labels = {"fog.key": key} if key else {"com.docker.stack.namespace": "fog"}
    return {"CreatedAt": f"2026-01-{day:02}T10:00:00.123456789Z", "Spec": {"Name": name, "Labels": labels}}


def uses(name: str, *, secrets: tuple[str, ...] = (), configs: tuple[str, ...] = (), before: Any = None) -> Any:
    found = service(name, image="x")
    found["Spec"]["TaskTemplate"]["ContainerSpec"] |= {
        "Secrets": [{"SecretName": each} for each in secrets],
        "Configs": [{"ConfigName": each} for each in configs],
    }
    if before:
        found["PreviousSpec"] = before["Spec"]
    return found


def redis_conf(day: int) -> str:
    return f"fog_redis_conf_0000000{day}"


def test_prune_keeps_current_version_rollback_version_and_newest_unused_version():
    there = [made(redis_conf(day), day) for day in (3, 1, 5, 2, 4)]
    now = uses("redis", configs=(redis_conf(5),), before=uses("redis", configs=(redis_conf(3),)))
    assert superseded("config", "fog", there, [now]) == [redis_conf(1), redis_conf(2)]
    # After an unrelated update, a rollback would use the current file. The newest unused version is still kept.
    again = uses("redis", configs=(redis_conf(5),), before=now)
    assert superseded("config", "fog", there, [again]) == [redis_conf(1), redis_conf(2), redis_conf(3)]


def test_objects_of_other_services_and_stacks_are_kept():
    there = [made(f"fog_actors_toml_0000000{day}", day) for day in (1, 2, 3)]
    services = [
        uses("redis", configs=("fog_actors_toml_00000003",)),
        uses("mine", configs=("fog_actors_toml_00000001",)),
    ]
    assert superseded("config", "fog", there, services) == []
    secrets = [made(f"fog_a_0000000{day}", day, key="a") for day in (1, 2)]
    other = [made(f"fog_test_a_0000000{day}", day, key="a") for day in (1, 2)]
    assert superseded("secret", "fog", [*secrets, *other], []) == ["fog_a_00000001"]
    assert superseded("secret", "fog_test", [*secrets, *other], []) == ["fog_test_a_00000001"]


def test_unversioned_names_are_ignored():
    assert superseded("config", "fog", [made("fog_mine", 1), made("fog_mine_2", 2)], []) == []
    assert superseded("secret", "fog", [made(f"fog_mine_0000000{day}", day, key="x") for day in (1, 2)], []) == []


def swarm_with_old_ones(client) -> list[Any]:
    """Simulate a running stack with two unused versions each of the reaper's password and redis.conf."""
    Path(".env").write_text("".join(f"{name}={value}\n" for name, value in generated(PASSWORDS).items()))
    on_five(client)
    found = [service(name) for name in NAMES]
    on_services(client, (found, [task(each) for each in found]))
    passwords = [made(f"fog_reaper_password_0000000{day}", day, key="reaper_password") for day in (1, 2)]
    configs = [made(redis_conf(day), day) for day in (1, 2)]
    client.on("secret ls", "".join(f"{each['Spec']['Name']}\n" for each in passwords))
    client.on("config ls", "".join(f"{each['Spec']['Name']}\n" for each in configs))
    client.on("secret inspect", passwords)
    client.on("config inspect", configs)
    client.on("secret create", "id\n")
    client.on("stack deploy", "")
    return found


def removals(client) -> list[list[str]]:
    return [call.words for call in client.calls() if call.words[1:2] == ["rm"]]


def test_successful_deploy_removes_and_reports_old_versions(fog, client):
    swarm_with_old_ones(client)
    client.on("secret rm", "")
    client.on("config rm", "")
    code, out, err = fog("deploy", "--file", STACK, "--json")
    assert code == 0
    assert removals(client) == [["secret", "rm", "fog_reaper_password_00000001"], ["config", "rm", redis_conf(1)]]
    assert json.loads(out)["removed"] == ["fog_reaper_password_00000001", redis_conf(1)]
    assert err == (Mentions("fog_reaper_password_00000001", "fog_redis_conf_00000001"))


def test_failed_removal_is_reported_without_failing_deploy(fog, client):
    swarm_with_old_ones(client)
    client.on("secret rm", err="Error response: secret is in use by the following service: mine", code=1)
    client.on("config rm", "")
    code, _, err = fog("deploy", "--file", STACK)
    assert code == 0
    assert err.splitlines() == [
        Mentions("fog_redis_conf_00000001"),
        Mentions("docker secret rm fog_reaper_password_00000001", "secret is in use"),
    ]


def test_nothing_is_removed_before_services_converge(fog, client):
    found = swarm_with_old_ones(client)
    on_services(client, (found, [task(each, "failed", err="no such image") for each in found]))
    assert fog("deploy", "--file", STACK, "--wait", "0")[0] == 0
    code, _, err = fog("deploy", "--file", STACK, "--wait", "0.05")
    assert code == 1
    assert err == Mentions(0.05)
    assert removals(client) == []
