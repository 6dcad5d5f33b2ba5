"""Tests of how the deployment commands read swarm/stack.yml."""

from __future__ import annotations

import json
import re
import shutil
from pathlib import Path

import pytest
import yaml

from fogactors.errors import ConfigError
from swarm.env import PASSWORDS
from swarm.secrets import CERTIFICATES, of_hashes, of_values
from swarm.stack import OVERRIDES, read_stack, switched_on
from tests.support.errors import raises

FILE = Path(__file__).parents[2] / "swarm" / "stack.yml"


def test_stack_requirements_are_read_from_file():
    stack = read_stack(FILE, {})
    assert stack.brokers == ["rabbitmq1", "rabbitmq2", "rabbitmq3"]
    assert stack.scalable == ["fog-node-1", "fog-node-2", "fog-node-3"]
    assert {port for ports in stack.ports.values() for port in ports} >= {15672, 15673, 15674}
    assert stack.constraint("rabbitmq1") == "node.labels.manager-master == true"
    assert stack.constraint("fog-node-3") == "node.labels.fog == 3"
    assert stack.memory_mb("fog-node-2") == 960


@pytest.mark.parametrize("switch", ["", *OVERRIDES])
def test_every_referenced_secret_is_generated(switch):
    passwords = dict.fromkeys(PASSWORDS, "one")
    made = {secret.key for secret in of_values("fog", passwords) + of_hashes("fog", passwords)}
    keys = set(read_stack(FILE, {switch: "on", "FOG_TLS": "on"} if switch else {}).secrets)
    assert keys <= made | {*CERTIFICATES}


def test_sites_get_one_port_on_each_broker_host():
    ports = read_stack(FILE, {"FOG_SITES": "on", "FOG_TLS": "on"}).ports
    assert [ports[f"rabbitmq{number}"] for number in (1, 2, 3)] == [[15672, 5671], [15673, 5672], [15674, 5673]]


def test_sites_require_tls():
    with raises(ConfigError, "FOG_SITES=on requires FOG_TLS=on"):
        read_stack(FILE, {"FOG_SITES": "on"})


def test_feature_flags_add_override_files():
    assert [path.name for path in read_stack(FILE, {"FOG_NETWORK_ENCRYPTED": "on"}).files] == [
        "stack.yml",
        "encrypted.yml",
    ]
    assert [switched_on({"X": value}, "X") for value in ("on", "TRUE", "1", "off", "no", "0")] == [True] * 3 + [
        False
    ] * 3
    with raises(ConfigError, "FOG_TLS", "maybe"):
        read_stack(FILE, {"FOG_TLS": "maybe"})


@pytest.mark.parametrize(
    ("text", "wrong"),
    [
        (None, "No such file or directory"),
        ("a: [", "YAML"),
        ("x", "services"),
    ],
)
def test_missing_or_invalid_stack_file_is_rejected(tmp_path, text, wrong):
    if text is not None:
        (tmp_path / "stack.yml").write_text(text)
    with raises(ConfigError, wrong):
        read_stack(tmp_path / "stack.yml", {})


def test_each_config_file_has_separate_hash(tmp_path):
    for name in ("a.conf", "b.conf", "tls.conf"):
        (tmp_path / name).write_text(name)
    (tmp_path / "swarm").mkdir()
    file = tmp_path / "swarm" / "stack.yml"
    file.write_text("services: {}\nconfigs: {a: {file: ../a.conf}, b: {file: ../b.conf}, c: {external: true}}\n")
    (tmp_path / "swarm" / "tls.yml").write_text("configs: {a: {file: ../tls.conf}}\n")
    stack = read_stack(file, {})
    first = stack.config_hashes()
    assert first.keys() == {"FOG_CONFIG_A", "FOG_CONFIG_B"}
    assert {len(each) for each in first.values()} == {8}
    assert stack.config_hashes() == first
    with_tls = read_stack(file, {"FOG_TLS": "on"}).config_hashes()
    assert with_tls["FOG_CONFIG_A"] != first["FOG_CONFIG_A"]
    assert with_tls["FOG_CONFIG_B"] == first["FOG_CONFIG_B"]
    (tmp_path / "b.conf").write_text("changed")
    changed = stack.config_hashes()
    assert changed["FOG_CONFIG_A"] == first["FOG_CONFIG_A"]
    assert changed["FOG_CONFIG_B"] != first["FOG_CONFIG_B"]
    (tmp_path / "b.conf").unlink()
    with raises(ConfigError, "b.conf", "No such file or directory", "stack.yml"):
        stack.config_hashes()


@pytest.mark.parametrize("switch", ["", *OVERRIDES])
def test_config_change_affects_only_services_that_use_it(switch, tmp_path):
    """Compare each service's config names after variable expansion, as Docker does."""
    root = FILE.parents[1]
    shutil.copytree(root / "swarm", tmp_path / "swarm")
    shutil.copytree(root / "images", tmp_path / "images")
    shutil.copy(root / "actors.toml", tmp_path)
    values = {switch: "on", **({"FOG_TLS": "on"} if switch == "FOG_SITES" else {})} if switch else {}

    def names() -> dict[str, set[str]]:
        stack = read_stack(tmp_path / "swarm" / "stack.yml", values)
        hashes = stack.config_hashes()
        found = {key: each["name"] for document in stack.documents for key, each in document.get("configs", {}).items()}
        assert {each[each.index("${") + 2 : each.index(":-")] for each in found.values()} == hashes.keys()
        return {
            service: {
                re.sub(r"\$\{(\w+):-0\}", lambda m: hashes[m[1]], found[each["source"]]) for each in of["configs"]
            }
            for service, of in stack.services.items()
        }

    before = names()
    with (tmp_path / "images/redis/redis.conf").open("a") as file:
        file.write("maxclients 500\n")
    assert {name for name, used in names().items() if used != before[name]} == {"redis"}
    with (tmp_path / "images/rabbitmq/rabbitmq.conf").open("a") as file:
        file.write("# changed\n")
    assert {name for name, used in names().items() if used != before[name]} == {"redis", *read_stack(FILE, {}).brokers}


def test_stack_filtered_to_one_service_keeps_shared_definitions_and_config_paths(tmp_path):
    stack = read_stack(FILE, {"FOG_NETWORK_ENCRYPTED": "on"})
    first, second = (json.loads(path.read_text()) for path in stack.only(["rabbitmq2"], tmp_path))
    whole = yaml.safe_load(FILE.read_text())
    assert first["services"] == {"rabbitmq2": whole["services"]["rabbitmq2"]}
    assert {key: first[key] for key in ("version", "networks", "volumes", "secrets")} == {
        key: whole[key] for key in ("version", "networks", "volumes", "secrets")
    }
    assert not any(key.startswith("x-") for key in first)
    for config in first["configs"].values():
        assert Path(config["file"]).is_absolute()
        assert Path(config["file"]).exists()
    assert second["services"] == {}
    assert second["networks"]["fog-network"]["driver_opts"] == {"encrypted": "true"}
