"""Test the rules of `fogactors doctor`. tests/ops/test_doctor_servers.py covers faults on real servers."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from fogactors.bus.management import Difference
from fogactors.ops.doctor import Installation, findings_of
from fogactors.ops.topology import DeletedTopology
from fogactors.runtime.config.settings import load
from tests.ops.test_problems import WELL
from tests.support.errors import Mentions

SETTINGS = load(None, {"FOGACTORS_BUS__URL": "amqp://a/%2Ffog", "FOGACTORS_STORE__URL": "redis://r"}, default_ok=True)
GOOD = replace(WELL, store=replace(WELL.store, eviction="noeviction", append_only=True, sync="always"))


def told(**changed) -> list[str]:
    """Return each finding with its suggested fix."""
    setup = replace(Installation(settings=SETTINGS, snapshot=GOOD), **changed)
    return [f"{finding.code} {finding.summary} > {finding.fix}" for finding in findings_of(setup)]


def with_store(**changed) -> list[str]:
    return told(snapshot=replace(GOOD, store=replace(GOOD.store, **changed)))


def test_valid_settings_produce_no_findings():
    assert told() == []


def test_replicas_that_writes_do_not_wait_for_are_reported():
    snapshot = replace(GOOD, store=replace(GOOD.store, replicas=1))
    assert told(snapshot=snapshot) == [Mentions("store_replicas_unused", "min_replicas=1")]
    urls = {"FOGACTORS_BUS__URL": "amqp://a/%2Ffog", "FOGACTORS_STORE__URL": "redis://r?min_replicas=1"}
    assert told(snapshot=snapshot, settings=load(None, urls, default_ok=True)) == []


def test_unavailable_redis_settings_produce_no_findings():
    assert with_store(eviction=None, append_only=None, sync=None) == []


@pytest.mark.parametrize(
    ("changed", "command"),
    [
        ({"eviction": "allkeys-lru"}, "redis-cli CONFIG SET maxmemory-policy noeviction"),
        ({"append_only": False, "sync": "everysec"}, "redis-cli CONFIG SET appendonly yes"),
        ({"sync": "everysec"}, "redis-cli CONFIG SET appendfsync always"),
    ],
)
def test_unsafe_redis_settings_are_reported_with_fix(changed, command):
    [line] = with_store(**changed)
    assert f" > {command} " in line


@pytest.mark.parametrize(
    ("version", "is_known"), [("3.13.7", False), ("4.0.5", True), ("4.3.6", True), ("4.4.0", False)]
)
def test_untested_version_is_reported(version, is_known):
    broker = replace(WELL.broker, kind=f"RabbitMQ {version}")
    assert (told(snapshot=replace(GOOD, broker=broker)) == []) == is_known


def test_priority_levels_require_newer_broker(tmp_path):
    file = tmp_path / "actors.toml"
    file.write_text('[queues.jobs]\npriority = "levels"\n')
    broker = replace(WELL.broker, kind="RabbitMQ 4.2.1")
    [line] = told(settings=load(file, {}, default_ok=False), snapshot=replace(GOOD, broker=broker))
    assert "jobs" in line


def test_short_consumer_timeout_is_reported_with_both_values():
    [line] = told(differences=(Difference("policy fog.tasks.normal consumer-timeout", "90000000", "900000"),))
    assert line == (Mentions("consumer_timeout", 900, "[bus] consumer_timeout_s", 90000, "fogactors topology apply"))


def test_operator_policy_is_distinguished_from_other_differences():
    theirs = Difference("max-length in force for queue a", "9", "2", "the operator policy x says so: ask for a change")
    ours = Difference("queue b", "quorum", "none")
    found = told(differences=(ours, theirs))
    assert [line.partition(":")[0] for line in found] == [
        Mentions("operator_policy", 1),
        Mentions("topology_mismatch", 1),
    ]


def test_deleted_item_is_reported_once():
    snapshot = replace(GOOD, deleted_topology=DeletedTopology(items=("queue b",)))
    [line] = told(snapshot=snapshot, differences=(Difference("queue b", "quorum", "none"),))
    assert line == Mentions("topology_missing", "queue b")


def test_insufficient_permissions_are_reported_with_fix():
    everything = {"configure": ".*", "write": ".*", "read": ".*"}
    rights = ({"user": "submitter", **everything, "write": "^$"}, {"user": "reaper", **everything})
    [line] = told(rights=rights)
    assert line == Mentions("missing_permission", "submitter", "write")
    assert " > rabbitmqctl set_permissions -p /fog submitter '^(ctl" in line


def test_doctor_reports_a_container_smaller_than_its_largest_tier():
    [line] = told(limit_mb=600)
    assert line.endswith(" > docker update --memory 1216m CONTAINER")
