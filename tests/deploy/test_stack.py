"""Tests of how the bundled stack files are selected and merged."""

from __future__ import annotations

import json

import pytest

from fogactors.deploy.env import PASSWORDS
from fogactors.deploy.secrets import CERTIFICATES, of_hashes, of_values
from fogactors.deploy.stack import BUILT_IN, OVERRIDES, REPLICATED, Stack, bundled_stack, switched_on
from fogactors.errors import ConfigError
from tests.support.errors import raises


def test_stack_requirements_are_read_from_file():
    stack = bundled_stack("fog", {}, 5)
    assert stack.brokers == ["rabbitmq1", "rabbitmq2", "rabbitmq3"]
    assert stack.constraints("rabbitmq1") == ["node.labels.manager-master == true"]
    assert stack.constraints("fog-node-3") == ["node.labels.fog == 3"]
    assert stack.resources("fog-node-2", "limits") == (0.75, 960)


def test_built_in_names_match_the_stack_files():
    names = {*bundled_stack("fog", {}, 3).services, *bundled_stack("fog", {REPLICATED: "on"}, 3).services}
    assert names == set(BUILT_IN)


@pytest.mark.parametrize("switch", OVERRIDES)
def test_every_referenced_secret_is_generated(switch):
    passwords = dict.fromkeys(PASSWORDS, "one")
    generated = {secret.key for secret in of_values("fog", passwords) + of_hashes("fog", passwords)}
    keys = bundled_stack("fog", {switch: "on", "FOG_TLS": "on"}, 3).definitions("secrets").keys()
    assert keys <= generated | {*CERTIFICATES}


@pytest.mark.parametrize(("layout", "ports"), [(1, [5671]), (3, [5671, 5672, 5673])])
def test_sites_get_one_port_on_each_broker_host(layout, ports):
    stack = bundled_stack("fog", {"FOG_SITES": "on", "FOG_TLS": "on"}, layout)
    assert [stack.services[name]["ports"][1]["published"] for name in stack.brokers] == ports


def test_sites_require_tls():
    with raises(ConfigError, "FOG_SITES=on requires FOG_TLS=on"):
        bundled_stack("fog", {"FOG_SITES": "on"}, 3)


@pytest.mark.parametrize(("value", "is_on"), [("on", True), ("TRUE", True), ("1", True), ("off", False), ("no", False)])
def test_switch_accepts_common_spellings(value, is_on):
    assert switched_on({"X": value}, "X") == is_on


def test_invalid_switch_is_rejected():
    with raises(ConfigError, "FOG_TLS", "maybe"):
        bundled_stack("fog", {"FOG_TLS": "maybe"}, 3)


def test_files_for_one_service_keep_the_shared_definitions(tmp_path):
    stack = bundled_stack("fog", {"FOG_NETWORK_ENCRYPTED": "on"}, 3)
    first, second = (json.loads(path.read_text()) for path in stack.write(["rabbitmq2"], tmp_path))
    assert first["services"].keys() == {"rabbitmq2"}
    assert first["secrets"] == stack.documents[0]["secrets"]
    assert second["networks"]["fog-network"]["driver_opts"] == {"encrypted": "true"}


def test_values_that_docker_would_not_replace_are_removed_from_earlier_files(tmp_path):
    mounts = [{"target": "/tmp"}, {"target": "/var/tmp"}]
    base = {"image": "a", "command": ["run"], "read_only": True, "volumes": mounts}
    override = {"command": ["worker"], "read_only": False, "volumes": [{"target": "/tmp", "source": "mine"}]}
    stack = Stack("fog", ({"services": {"one": base}}, {"services": {"one": override}}))
    first, second = (json.loads(path.read_text())["services"]["one"] for path in stack.write(["one"], tmp_path))
    assert first == {"image": "a", "volumes": [{"target": "/var/tmp"}]}
    assert second == override
