"""Tests of assigning placements to nodes, and of the resulting Docker commands."""

from __future__ import annotations

import json
from collections.abc import Mapping

import pytest

from fogactors.deploy import labels
from fogactors.deploy.docker import SwarmNode
from fogactors.deploy.labels import BROKERS, PLACEMENTS, LabelChange, choose, consequences, plan_labels
from fogactors.deploy.stack import bundled_stack
from fogactors.errors import ConfigError
from tests.deploy.client import node, on_nodes
from tests.support.errors import Mentions


def swarm_node(name: str, *, manager: bool = False, ready: bool = True, id: str = "", **labels: str) -> SwarmNode:  # noqa: A002
    named = {key.replace("_", "-"): value for key, value in labels.items()}
    return SwarmNode(id or f"id-{name}", name, manager, ready, labels=named)


def plan(found: list[SwarmNode], asked: Mapping[str, str]) -> list[LabelChange]:
    return plan_labels(found, choose(found, asked))


FIVE = [
    *(swarm_node(name, manager=True) for name in ("m1", "m2", "m3")),
    *(swarm_node(name) for name in ("w1", "w2")),
]
FRESH = {
    "m1": {"manager-master": "true"},
    "m2": {"manager-rep1": "true"},
    "m3": {"manager-rep2": "true"},
    "w1": {"worker1": "true", "fog": "1"},
    "w2": {"worker2": "true", "fog": "3"},
}


def after(found: list[SwarmNode], changes: list[LabelChange]) -> dict[str, dict[str, str]]:
    """Return each node's labels after the changes, keyed by node ID without the `id-` prefix."""
    have = {each.id: dict(each.labels) for each in found}
    for change in changes:
        for key in change.remove:
            del have[change.id][key]
        have[change.id] |= change.add
    return {key.removeprefix("id-"): value for key, value in have.items()}


def test_new_swarm_is_labeled_in_name_order():
    changes = plan(FIVE, {})
    assert after(FIVE, changes) == FRESH
    assert len(changes) == len(PLACEMENTS)


def test_labeling_is_idempotent():
    there = [swarm_node(name, manager=name < "n", **FRESH[name]) for name in FRESH]
    assert plan(there, {}) == []


def test_node_labels_with_empty_values_are_set_to_true():
    old = [
        swarm_node("a", manager=True, manager_rep2=""),
        swarm_node("b", manager=True, manager_master=""),
        swarm_node("c", manager=True, manager_rep1=""),
        swarm_node("d", worker2=""),
        swarm_node("e", worker1=""),
    ]
    assert after(old, plan(old, {})) == {
        "a": {"manager-rep2": "true"},
        "b": {"manager-master": "true"},
        "c": {"manager-rep1": "true"},
        "d": {"worker2": "true", "fog": "3"},
        "e": {"worker1": "true", "fog": "1"},
    }


def test_each_worker_has_one_fog_label_after_two_workers_swap_hosts():
    there = [swarm_node(name, manager=name < "n", **FRESH[name]) for name in FRESH]
    changes = plan(there, {"worker1": "w2", "worker2": "w1"})
    assert after(there, changes) == {
        **FRESH,
        "w1": {"worker2": "true", "fog": "3"},
        "w2": {"worker1": "true", "fog": "1"},
    }


def test_moving_placement_removes_labels_from_previous_node():
    there = [
        *(swarm_node(name, manager=name < "n", **FRESH[name]) for name in FRESH),
        swarm_node("w3"),
        swarm_node("w4", fog="1"),
    ]
    changes = plan(there, {"worker1": "w3"})
    assert after(there, changes) == {**FRESH, "w1": {}, "w3": FRESH["w1"], "w4": {"fog": "1"}}


def test_managers_can_also_run_tasks():
    found = FIVE[:3]
    assert after(found, plan(found, {"worker1": "m1", "worker2": "m2"})) == {
        "m1": FRESH["m1"] | FRESH["w1"],
        "m2": FRESH["m2"] | FRESH["w2"],
        "m3": FRESH["m3"],
    }


def test_all_brokers_can_share_one_host_on_request():
    found = [swarm_node("m", manager=True), swarm_node("w")]
    asked = {"manager-master": "m", "manager-rep1": "m", "manager-rep2": "m", "worker1": "m", "worker2": "w"}
    assert after(found, plan(found, asked)) == {
        "m": {"manager-master": "true", "manager-rep1": "true", "manager-rep2": "true", "worker1": "true", "fog": "1"},
        "w": {"worker2": "true", "fog": "3"},
    }


def test_colocated_services_are_not_moved_to_free_node():
    all_three = {"manager_master": "true", "manager_rep1": "true", "manager_rep2": "true"}
    found = [
        swarm_node("m0", manager=True),
        swarm_node("m1", manager=True, **all_three, worker1="true", fog="1"),
        swarm_node("w", worker2="true", fog="3"),
    ]
    assert plan(found, {}) == []
    assert plan(found, {"worker1": "m1", "manager-rep1": "m1"}) == []


UP = [swarm_node(name, manager=name < "n", **FRESH[name]) for name in FRESH]
OLD = swarm_node("m2", manager=True, ready=False, id="id-old", manager_rep1="true")
NEW = swarm_node("m2", manager=True, id="id-new")
OTHERS = [each for each in UP if each.name != "m2"]


@pytest.mark.parametrize("pair", [(OLD, NEW), (NEW, OLD)])
def test_duplicate_name_resolves_to_available_node(pair):
    found = [*pair, *OTHERS]
    changes = plan(found, {"manager-rep1": "m2"})
    assert after(found, changes) == {
        **{name: FRESH[name] for name in FRESH if name != "m2"},
        "old": {},
        "new": FRESH["m2"],
    }
    assert {change.node for change in changes} == {"m2 (id-old)", "m2 (id-new)"}
    assert plan(found, {"manager-rep1": "id-new"}) == changes
    # The host is the same, so its volume is still up to date.
    assert consequences(found, choose(found, {"manager-rep1": "m2"}), "fog", running=True) == []


@pytest.mark.parametrize("pair", [(OLD, NEW), (NEW, OLD)])
def test_placement_stays_on_unavailable_node_with_warning(pair):
    found = [*pair, *OTHERS]
    chosen = choose(found, {})
    assert plan_labels(found, chosen) == []
    assert consequences(found, chosen, "fog", running=True) == [Mentions("m2", "id-old", "--manager-rep1 id-new")]
    both = [swarm_node("m2", manager=True, id="id-new", manager_rep1="true"), OLD, *OTHERS]
    assert plan(both, {}) == [LabelChange("m2 (id-old)", "id-old", "manager-rep1", {}, ("manager-rep1",))]


def test_unavailable_worker_triggers_warning():
    found = [*UP[:4], swarm_node("w2", ready=False, **FRESH["w2"])]
    assert consequences(found, choose(found, {}), "fog", running=True) == [
        Mentions("worker2", "w2", "--worker2", "NODE")
    ]


SPARE = [swarm_node("m4", manager=True), swarm_node("m5", manager=True)]


def test_moving_broker_warns_about_stale_volume():
    found = [*UP, *SPARE]
    (said,) = consequences(found, choose(found, {"manager-rep1": "m4"}), "fog", running=True)
    assert said == (Mentions("rabbitmq2", "m4", "m2", "docker volume rm fog_rabbitmq2-data", "manager-rep1"))
    (said,) = consequences(found, choose(found, {"manager-master": "m4"}), "fog", running=True)
    assert said == Mentions("rabbitmq1", "m4")
    assert said == Mentions("fogactors deploy restore")


def test_replacing_removed_node_warns_that_redis_is_empty():
    found = [*UP[1:], SPARE[0]]
    assert consequences(found, choose(found, {}), "fog", running=True) == [
        Mentions("rabbitmq1", "m4", "fogactors deploy restore")
    ]


@pytest.mark.parametrize(
    ("found", "asked", "wrong"),
    [
        (
            [*UP, *SPARE],
            {"manager-rep1": "m4", "manager-rep2": "m5"},
            ("manager-rep1", "m2", "m4", "manager-rep2", "m3", "m5"),
        ),
        (
            [*UP, *SPARE],
            {"manager-rep1": "m3"},
            ("manager-rep1", "m2", "m3", "manager-rep2"),
        ),
        (
            [*UP[:2], swarm_node("m3", manager=True, ready=False, **FRESH["m3"]), *UP[3:], *SPARE],
            {"manager-rep1": "m4"},
            ("manager-rep1", "m2", "m4", "manager-rep2", "m3"),
        ),
        (
            [*UP[:2], *UP[3:], *SPARE],
            {"manager-rep1": "m4"},
            ("manager-rep1", "m2", "m4", "manager-rep2"),
        ),
    ],
)
def test_moving_two_brokers_of_running_stack_is_rejected(found, asked, wrong):
    chosen = choose(found, asked)
    with pytest.raises(ConfigError) as error:
        consequences(found, chosen, "fog", running=True)
    assert str(error.value) == (Mentions(wrong, "fogactors deploy rabbitmq"))
    assert consequences(found, chosen, "fog", running=False)


def test_labeling_prefers_available_nodes():
    found = [swarm_node("m0", manager=True, ready=False), *FIVE]
    assert after(found, plan(found, {})) == {"m0": {}, **FRESH}


def test_broker_can_move_from_unavailable_host():
    found = [UP[0], swarm_node("m2", manager=True, ready=False, **FRESH["m2"]), *UP[2:], *SPARE]
    (said,) = consequences(found, choose(found, {"manager-rep1": "m4"}), "fog", running=True)
    assert said == Mentions("rabbitmq2", "m4")


def test_placements_match_stack_file():
    stack = bundled_stack("fog", {}, 5)
    for place, broker in BROKERS.items():
        assert stack.constraints(broker) == [f"node.labels.{place} == true"]
        assert f"{broker}-data" in [each["source"] for each in stack.services[broker]["volumes"] if "source" in each]
    assert stack.constraints("redis") == [f"node.labels.{labels.MASTER} == true"]
    assert list(BROKERS.values()) == stack.brokers


@pytest.mark.parametrize(
    ("found", "asked", "wrong"),
    [
        (FIVE, {"worker1": "x"}, ("'x'", "m1", "m2", "m3", "w1", "w2")),
        (FIVE, {"manager-rep1": "w1"}, ("manager-rep1", "w1", "docker node promote w1")),
        (FIVE, {"worker1": "w1", "worker2": "w1"}, ("worker1", "worker2", "w1")),
        (
            FIVE[1:],
            {},
            "--manager-rep2",
        ),
        (FIVE[:4], {"worker1": "w1"}, "--worker2"),
        (
            [*FIVE[:3], swarm_node("w1", worker1="true"), swarm_node("w2", worker1="true")],
            {},
            ("w2", "--worker1 w1"),
        ),
        (
            [swarm_node("m2", manager=True, id="id-1"), NEW],
            {"manager-rep1": "m2"},
            (2, "m2", "id-1", "id-new"),
        ),
        (
            [swarm_node("m2", manager=True, ready=False, id="id-1"), OLD],
            {"manager-rep1": "m2"},
            (2, "m2", "docker node rm", "id-1", "id-old"),
        ),
        (
            [OLD, swarm_node("m2", manager=True, ready=False, id="id-1", manager_rep1="true"), *FIVE],
            {},
            ("id-1", "--manager-rep1 id-old"),
        ),
    ],
)
def test_invalid_placement_is_rejected(found, asked, wrong):
    with pytest.raises(ConfigError) as error:
        choose(found, asked)
    assert str(error.value) == Mentions(wrong)


def test_command_updates_node_labels(fog, client):
    on_nodes(
        client,
        node("w2", labels={"worker1": "true", "fog": "1"}),
        node("w1"),
        *(node(name, manager=True) for name in ("m3", "m1", "m2")),
    )
    client.on("node update", "")
    client.on("service ls", "")
    code, out, err = fog("label", "--dry-run")
    assert (code, err) == (0, "")
    assert client.calls("node update") == []
    assert out.splitlines() == [
        "m1: manager-master=true",
        "m2: manager-rep1=true",
        "m3: manager-rep2=true",
        "w1: worker2=true, fog=3",
    ]
    code, out, _ = fog("label", "--worker1", "w1", "--json")
    assert code == 0
    assert json.loads(out)["done"] is True
    assert [call.words[2:] for call in client.calls("node update")] == [
        ["--label-add", "manager-master=true", "id-m1"],
        ["--label-add", "manager-rep1=true", "id-m2"],
        ["--label-add", "manager-rep2=true", "id-m3"],
        ["--label-rm", "worker1", "id-w2"],
        ["--label-add", "worker1=true", "--label-add", "fog=1", "id-w1"],
        ["--label-add", "worker2=true", "--label-add", "fog=3", "id-w2"],
    ]


def test_command_warns_about_one_broker_move_and_rejects_two(fog, client):
    five = [node(each.name, manager=each.manager, labels=dict(each.labels)) for each in UP]
    on_nodes(client, *five, *(node(name, manager=True) for name in ("m4", "m5")))
    client.on("node update", "")
    client.on("service ls", "fog_rabbitmq1\n")
    code, _, err = fog("label", "--manager-rep1", "m4", "--manager-rep2", "m5")
    assert code == 2
    assert err == Mentions("manager-rep1", "m2", "m4", "manager-rep2", "m3", "m5")
    assert client.calls("node update") == []
    code, out, err = fog("label", "--manager-rep1", "m4")
    assert (code, out) == (0, "m2: without manager-rep1\nm4: manager-rep1=true\n")
    assert err == Mentions("warning", "rabbitmq2", "m4")
    code, out, _ = fog("label", "--manager-rep1", "m4", "--dry-run", "--json")
    assert json.loads(out)["warnings"] == [err.removeprefix("warning: ").rstrip()]
    client.on("service ls", "")
    assert fog("label", "--manager-rep1", "m4", "--manager-rep2", "m5", "--dry-run")[0] == 0


def test_command_does_not_report_success_with_unavailable_host(fog, client):
    five = [node(each.name, manager=each.manager, labels=dict(each.labels), ready=each.name != "w1") for each in UP]
    on_nodes(client, *five)
    client.on("service ls", "fog_rabbitmq1\n")
    code, out, err = fog("label")
    assert (code, out) == (0, "")
    assert err == Mentions("warning", "worker1", "w1")
    on_nodes(client, *(node(each.name, manager=each.manager, labels=dict(each.labels)) for each in UP))
    assert fog("label") == (0, Mentions("labels"), "")


def test_command_on_worker_reports_docker_error(fog, client):
    client.on("node ls", err="Error: This node is not a swarm manager.", code=1)
    code, _, err = fog("label")
    assert code == 1
    assert err == Mentions("docker node ls", 1, "This node is not a swarm manager")
