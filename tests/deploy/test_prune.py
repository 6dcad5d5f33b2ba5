"""Superseded secrets and configs are removed after a successful deployment, except for the previous version."""

from __future__ import annotations

import json
from typing import Any

from fogactors.deploy.secrets import superseded
from tests.deploy.client import service
from tests.deploy.swarm import write
from tests.support.errors import Mentions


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


def renew(fog, *options: str) -> tuple[int, str, str]:
    assert fog("secrets", "--renew", "FOG_CONSOLE_TOKEN")[0] == 0
    return fog("up", *options)


def tokens(swarm) -> list[str]:
    return [name for name in swarm.files["secret"] if "console_token" in name]


def test_successful_deploy_removes_and_reports_old_versions(fog, deployed):
    [first] = tokens(deployed)
    renew(fog)
    code, out, err = renew(fog, "--json")
    assert (code, json.loads(out)["removed"]) == (0, [first])
    assert first in err
    assert len(tokens(deployed)) == 2


def test_failed_removal_is_reported_without_failing_deploy(fog, deployed):
    renew(fog)
    deployed.client.on("secret rm", err="Error response: secret is in use by the following service: mine", code=1)
    code, _, err = renew(fog)
    assert (code, err) == (0, Mentions("docker secret rm", "secret is in use"))


def test_nothing_is_removed_before_services_converge(fog, deployed):
    renew(fog, "--wait", "0")
    renew(fog, "--wait", "0")
    assert len(tokens(deployed)) == 3


def test_settings_of_earlier_releases_are_kept_for_rollbacks(fog, deployed):
    for number in range(3):
        write("actors.toml", f"# release {number}\n")
        assert fog("up")[0] == 0
    for _ in range(2):
        assert fog("rollback")[0] == 0
    assert deployed.mounted("fog-node-1", "config", "actors_toml") == "# release 0\n"
