"""Tests of the doctor's rules, the job that it runs on each host, and the command with the real stack file."""

from __future__ import annotations

import json
import os
import socket
import subprocess
import sys
from dataclasses import replace
from pathlib import Path

import pytest

from fogactors.deploy.docker import Docker, DockerFailed, SwarmNode
from fogactors.deploy.doctor import Need, SwarmFinding, eligible_nodes, examine
from fogactors.deploy.host import HostInfo, ask_hosts
from tests.deploy.client import node
from tests.support.errors import Mentions

ROOT = Path(__file__).parents[2]
PLACES = {
    "m1": {"manager-master": "true"},
    "m2": {"manager-rep1": "true"},
    "m3": {"manager-rep2": "true"},
    "w1": {"worker1": "true", "fog": "1"},
    "w2": {"worker2": "true", "fog": "3"},
}


def host(name: str, **changed) -> SwarmNode:
    good = SwarmNode(
        id=f"id-{name}",
        name=name,
        manager=name.startswith("m"),
        engine="27.3.1",
        cpus=2,
        memory_mb=3900,  # A nominal 4 GB host.
        labels=PLACES[name],
    )
    return replace(good, **changed)


FIVE = [host(name) for name in PLACES]
NEEDS = [
    *(
        Need(
            service=f"rabbitmq{n}",
            constraints=(f"node.labels.{place} == true",),
            memory_mb=1536,
            ports=(15671 + n,),
            pinned=True,
            broker=True,
        )
        for n, place in ((1, "manager-master"), (2, "manager-rep1"), (3, "manager-rep2"))
    ),
    Need(service="redis", constraints=("node.labels.manager-master == true",), memory_mb=768, pinned=True),
    Need(service="fog-node-1", constraints=("node.labels.fog == 1",), memory_mb=512),
    Need(service="fog-node-3", constraints=("node.labels.fog == 3",), memory_mb=1024),
    Need(service="metrics-sink", constraints=("node.role == manager",), ports=(9464,)),
]
HEALTHY = {each.name: HostInfo(50_000) for each in FIVE}


def changed(name: str, **how) -> list[SwarmNode]:
    return [host(each, **how) if each == name else host(each) for each in PLACES]


def test_healthy_swarm_has_no_findings():
    assert examine(FIVE, NEEDS, HEALTHY) == []


@pytest.mark.parametrize(
    ("nodes", "level", "about", "text"),
    [
        (changed("m2", ready=False), "error", "m2", "drained"),
        (changed("m2", reachable=False), "error", "m2", "manager"),
        (changed("w1", engine="19.03.15"), "error", "w1", "20.10"),
        (changed("w1", engine="20.09"), "error", "w1", "20.10"),
        (changed("w1", engine="dev"), "warning", "w1", "version"),
        (
            changed("m1", labels={}),
            "error",
            "rabbitmq1",
            ("node.labels.manager-master == true", "deploy label"),
        ),
        (changed("m1", labels={"manager-master": ""}), "error", "redis", "fogactors deploy label"),
        (changed("w2", labels={}), "error", "fog-node-3", "node.labels.fog == 3"),
        (changed("m2", labels={**PLACES["m2"], "manager-master": "true"}), "error", "rabbitmq1", ("m1", "m2")),
        (changed("m3", cpus=1), "error", "m3", ("CPU", 2)),
        (changed("w2", cpus=0.5), "error", "w2", ("CPU", 1)),
        (changed("m3", memory_mb=3000), "error", "m3", 4096),
        (changed("w1", memory_mb=1500), "error", "w1", 2048),
        ([each for each in FIVE if each.name != "m3"], "warning", "swarm", "2 managers"),
        ([*FIVE, replace(host("m1", labels={}), id="m4", name="m4")], "warning", "swarm", "4 managers"),
    ],
)
def test_node_problems_are_reported(nodes, level, about, text):
    found = [each for each in examine(nodes, NEEDS) if each.about == about and each.text == Mentions(text)]
    assert [each.level for each in found] == [level], examine(nodes, NEEDS)


@pytest.mark.parametrize("name", ["w1", "m3"])
def test_host_with_minimum_resources_passes(name):
    cores, memory_mb = (1, 1850) if name == "w1" else (2, 3700)
    assert examine(changed(name, cpus=cores, memory_mb=memory_mb, engine="20.10.24+dfsg1"), NEEDS) == []


def test_colocated_brokers_and_combined_memory_limits_are_reported():
    both = {**PLACES["m1"], **PLACES["m2"]}
    found = examine([host("m1", labels=both), host("m2", labels={}), *FIVE[2:]], NEEDS)
    assert SwarmFinding("warning", "m1", Mentions("rabbitmq1", "rabbitmq2")) in found
    limit = replace(NEEDS[0], memory_mb=4000)
    assert any(each.text == Mentions(4768) for each in examine(FIVE, [limit, *NEEDS[1:]]))
    beside = Need(service="fog-node-2", constraints=("node.labels.fog == 3",), memory_mb=1152)
    assert examine(changed("w2", memory_mb=1900), [*NEEDS, beside]) == [
        SwarmFinding("warning", "w2", Mentions(1900, 2176))
    ]


def test_low_disk_space_and_port_conflicts_are_reported():
    hosts = HEALTHY | {
        "w1": HostInfo(10_239),
        "m1": HostInfo(50_000, (15672, 15673)),
        "m2": HostInfo(50_000, (9464,)),
    }
    del hosts["w2"]
    assert examine(FIVE, NEEDS, hosts) == [
        SwarmFinding("error", "w1", Mentions(10239, 10240)),
        SwarmFinding("error", "m1", Mentions(15672, "rabbitmq1")),
        SwarmFinding("warning", "w2", Mentions("disk", "ports")),
        SwarmFinding("warning", "m2", Mentions(9464, "metrics-sink")),
    ]


def test_high_tcp_retries_on_several_hosts_produce_one_warning():
    hosts = HEALTHY | {name: HostInfo(50_000, (), 15) for name in ("m1", "w2")} | {"m2": HostInfo(50_000, (), 8)}
    [found] = examine(FIVE, NEEDS, hosts)
    assert (found.level, found.about) == ("warning", "m1, w2")
    assert "net.ipv4.tcp_retries2=5" in found.text


def test_ports_used_by_running_stack_are_not_reported_as_conflicts():
    hosts = HEALTHY | {"m1": HostInfo(50_000, (15672,))}
    assert examine(FIVE, NEEDS, hosts, running=["rabbitmq1"]) == []


def test_unknown_placement_constraint_leaves_all_nodes_eligible():
    assert eligible_nodes(Need(service="x", constraints=("node.platform.arch == x86_64",)), FIVE) == FIVE


# -- on the hosts


@pytest.mark.system
def test_host_reports_used_ports_and_free_disk_space():
    with socket.socket() as listening:
        listening.bind(("127.0.0.1", 0))
        listening.listen()
        port = listening.getsockname()[1]
        with socket.socket() as free:
            free.bind(("127.0.0.1", 0))
            other = free.getsockname()[1]
        command = [sys.executable, str(ROOT / "fogactors/deploy/host_info.py"), str(port), str(other)]
        environment = {**os.environ, "FOG_HOST": "here"}
        done = subprocess.run(command, cwd=ROOT, env=environment, capture_output=True, text=True, check=True)
    said = json.loads(done.stdout)
    assert (said["host"], said["taken"]) == ("here", [port])
    assert said["disk_free_mb"] > 0
    if sys.platform == "linux":
        assert said["tcp_retries2"] == int(Path("/proc/sys/net/ipv4/tcp_retries2").read_text())


def answer(host: str, **facts) -> str:
    return json.dumps({"host": host, "disk_free_mb": 20_000, "taken": [], **facts}) + "\n"


def test_host_check_job_is_removed_after_all_hosts_respond(client):
    client.on("service logs", answer("m1"), "noise\n" + answer("m1") + answer("w1", taken=[15672], tcp_retries2=15))
    client.on("service ps", "Running 1 second ago\n")
    client.on("service create")
    client.on("service rm")
    found = ask_hosts(Docker(), "fogactors:latest", ["m1", "w1"], [15672, 9464], timeout=30)
    assert found == {"m1": HostInfo(20_000), "w1": HostInfo(20_000, (15672,), 15)}
    [made] = client.calls("service create")
    assert made.words[-5:-3] == ["fogactors:latest", "-c"]
    assert made.words[-2:] == ["15672", "9464"]
    [gone] = client.calls("service rm")
    assert gone.words[-1] == made.words[made.words.index("--name") + 1]


def test_failed_host_check_job_is_removed_without_waiting_for_timeout(client):
    client.on("service logs", err="no such image", code=1)
    client.on("service ps", "Rejected 1 second ago\nFailed 2 seconds ago\n")
    client.on("service create")
    client.on("service rm")
    assert ask_hosts(Docker(), "fogactors:latest", ["m1"], [], timeout=600) == {}
    assert client.calls("service rm")


def test_job_creation_error_is_reported(client):
    client.on("service create", err="this is no manager", code=1)
    with pytest.raises(DockerFailed, match="this is no manager"):
        ask_hosts(Docker(), "fogactors:latest", ["m1"], [], timeout=30)


# -- the command


@pytest.fixture
def five(swarm, client):
    swarm.set_nodes(*(node(name, manager=name.startswith("m"), labels=labels) for name, labels in PLACES.items()))
    client.on("service logs", "".join(answer(name) for name in PLACES))
    return client


def test_command_succeeds_on_healthy_swarm(fog, five):
    code, out, _ = fog("doctor")
    assert (code, out) == (0, Mentions("5 nodes, 11 services: 0 errors"))
    [made] = five.calls("service create")
    assert set(made.words[-5:]) == {"8460", "9464", "15672", "15673", "15674"}


def test_management_ui_without_tls_triggers_warning(fog, five):
    code, out, _ = fog("doctor")
    assert code == 0
    assert out == Mentions("warning", "rabbitmq1", "rabbitmq2", "rabbitmq3")
    assert out.endswith("0 errors, 1 warning\n")


def test_command_lists_errors_and_exits_1(fog, five):
    Path(".env").write_text("MQ_ADMIN_PASS=guest\n")
    five.on("service logs", "".join(answer(name, taken=[15673]) for name in PLACES if name != "w1"))
    five.on("service ps", "Failed\n")
    code, out, _ = fog("doctor")
    assert code == 1
    assert out == Mentions("error", "m2", "port", 15673, "rabbitmq2")
    assert out == Mentions("warning", "w1", "disk", "ports")
    assert "REDIS_PASS" in out
    assert out == Mentions("error", ".env", "MQ_ADMIN_PASS")
    assert "guest" not in out


def test_doctor_ignores_ports_used_by_deployed_services(fog, five):
    five.on("service ls", "fog_rabbitmq2\n")
    five.on("service logs", "".join(answer(name, taken=[15673]) for name in PLACES))
    code, out, _ = fog("doctor")
    assert code == 0, out


def test_no_hosts_option_skips_host_checks(fog, five):
    code, out, _ = fog("doctor", "--no-hosts", "--json")
    said = json.loads(out)
    assert (code, said["ok"], said["hosts"]) == (0, True, None)
    assert not five.calls("service create")


def test_failed_host_checks_are_warnings(fog, five):
    five.on("service create", err="No such image: fogactors", code=1)
    code, out, err = fog("doctor")
    assert code == 0
    assert "No such image" in err
    assert out.splitlines().count(Mentions("warning", "disk", "ports")) == 5
