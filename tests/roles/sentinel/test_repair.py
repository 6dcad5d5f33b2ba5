"""Test that a cluster under load restores its replicas and rebuilds a damaged node, without losing a confirmed task.

The tests in this module share the cluster, so each test must leave it healthy.
"""

from __future__ import annotations

import shutil
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import anyio
import pytest

from fogactors.roles.cluster.ctl import CtlFailed
from fogactors.roles.cluster.data import ARCHIVE
from fogactors.roles.cluster.replicas import inspect_replicas
from tests.roles.sentinel import load_app
from tests.roles.sentinel.broker_node import Node
from tests.roles.sentinel.brokers import Brokers
from tests.roles.sentinel.workload import QUEUE, Workload, under_load
from tests.support.errors import Mentions
from tests.support.polling import eventually
from tests.versions import EACH_VERSION

pytestmark = [pytest.mark.services, pytest.mark.asyncio, pytest.mark.alone, pytest.mark.slow]

RECOVERY = "whole, s"
REPAIR_S = 300.0
COORDINATOR = "coordination, {rabbit_stream_coordinator, node()}"
QUEUE_REPLICA = f"quorum_queues, {{'/fog_{QUEUE}', node()}}"


@pytest.fixture(scope="module", params=EACH_VERSION)
def started(request: pytest.FixtureRequest) -> Iterator[Brokers]:
    with Brokers.open(request.param, lan=True) as brokers:
        brokers.start()
        yield brokers


@pytest.fixture
def brokers(started: Brokers) -> Brokers:
    anyio.run(started.wait_whole)
    anyio.run(started.wait_settled)
    return started


async def wait_replicated(brokers: Brokers) -> None:
    """Wait until every queue, every stream and the stream coordinator runs on all three nodes."""
    names = {node.name for node in brokers.nodes}
    lacking: list[object] = []
    with anyio.move_on_after(REPAIR_S):
        while True:
            with suppress(CtlFailed):
                sets = (await inspect_replicas(brokers.nodes[0].ctl)).sets
                lacking = [found for found in sets if not found.members == found.online == names]
                if not lacking:
                    return
            await anyio.sleep(2)
    pytest.fail(f"replicas are still missing: {lacking}")


async def wait_problem(load: Workload, code: str) -> str:
    """Wait until `fogactors status` reports a problem, and return its description."""
    with anyio.fail_after(REPAIR_S):
        while True:
            problems = await load.problems()
            if code in problems:
                return problems[code]
            await anyio.sleep(2)


async def wait_dead_letter(load: Workload) -> None:
    """Submit a task that fails, and wait until its dead letter is listed."""
    handle = await load_app.fail.submit()
    with anyio.fail_after(REPAIR_S):
        while handle.id not in (await load.start("dlq", "list", "--json", user="admin").wait(60)).out:  # noqa: ASYNC110
            await anyio.sleep(2)


def repairs(brokers: Brokers) -> list[tuple[str, str, str]]:
    rows = sorted((row for node in brokers.nodes for row in node.events("ReplicaChanged")), key=lambda row: row["ts"])
    return [(row["action"], row["queue"], row["member"]) for row in rows]


async def evaluate(node: Node, expression: str) -> None:
    await node.ctl.run("rabbitmqctl", "eval", expression)


def damage(node: Node) -> Path:
    """Overwrite 16 bytes in the middle of a stopped node's write-ahead log, and return the log's path."""
    log = max(node.data.glob(f"{node.name}/quorum/*/*.wal"), key=lambda path: path.stat().st_size)
    # The first record has a checksum, which the bytes of a later record's header might not have.
    with log.open("r+b") as file:
        file.seek(60)
        file.write(b"sixteen bad byte")
    return log


async def test_deleted_stream_replica_is_restored(brokers):
    node = brokers.nodes[1]
    async with under_load(brokers, "stream replica deleted") as load:
        await load.start("run", "dlq-reaper", user="reaper", nodes=(node,)).line(" is up ", timeout=60)
        load.strike()
        await node.ctl.change("rabbitmq-streams", "delete_replica", "dlq.parked", node.name, vhost="/fog")

        await wait_dead_letter(load)
        load.measure("dead letter listed, s")
        await wait_replicated(brokers)
        load.measure(RECOVERY)

    assert ("add", "dlq.parked", node.name) in repairs(brokers)


async def test_node_with_damaged_log_is_rebuilt(brokers):
    node = brokers.nodes[1]
    marks = brokers.marks()
    async with under_load(brokers, "write-ahead log damaged", must={RECOVERY: 300}) as load:
        node.kill9()
        log = damage(node)
        node.start()

        await eventually(lambda: "Join" in brokers.plans(marks), "the node rejoins", REPAIR_S)
        await wait_replicated(brokers)
        load.measure(RECOVERY)
        assert await wait_problem(load, "broker_data_archived") == Mentions(node.name, ARCHIVE)

    assert brokers.plans(marks) == {"Start", "Rebuild", "WipeThenJoin", "Join"}
    assert b"sixteen bad byte" in (node.data / ARCHIVE / log.relative_to(node.data)).read_bytes()


async def test_deleted_queue_replica_is_restored(brokers):
    node = brokers.nodes[2]
    async with under_load(brokers, "queue replica deleted") as load:
        await node.ctl.change("rabbitmq-queues", "delete_member", QUEUE, node.name, vhost="/fog")
        await wait_replicated(brokers)
        load.measure(RECOVERY)

    assert ("add", QUEUE, node.name) in repairs(brokers)


async def test_stopped_replicas_are_restarted_and_lost_ones_are_replaced(brokers):
    _, stopped, lost = brokers.nodes
    before = len(repairs(brokers))
    async with under_load(brokers, "coordinator replica lost") as load:
        await evaluate(stopped, f"ok = ra:stop_server({QUEUE_REPLICA}).")
        await evaluate(lost, f"ok = ra:force_delete_server({COORDINATOR}).")
        await wait_replicated(brokers)
        load.measure(RECOVERY)

    assert repairs(brokers)[before:] == [
        ("restart", QUEUE, stopped.name),
        ("remove", "the stream coordinator", lost.name),
    ]


@pytest.mark.parametrize(("name", "server"), [("the stream coordinator", COORDINATOR), (QUEUE, QUEUE_REPLICA)])
async def test_recover_command_restores_a_lost_majority_of_replicas(brokers, name, server):
    survivor, *others = brokers.nodes
    assert await survivor.command("cluster", "recover", "--yes", code=1) == Mentions("majority")
    async with under_load(brokers, f"majority lost by {name}") as load:
        await load.start("run", "dlq-reaper", user="reaper").line(" is up ", timeout=60)
        for node in others:
            await evaluate(node, f"ok = ra:force_delete_server({server}).")

        assert await wait_problem(load, "replica_majority_lost") == Mentions(name, survivor.name)
        load.measure("reported, s")
        assert await others[0].command("cluster", "recover", "--yes", code=1) == Mentions(survivor.name)
        await survivor.command("cluster", "recover", "--yes")
        await wait_replicated(brokers)
        load.measure(RECOVERY)
        await wait_dead_letter(load)


async def test_damaged_node_is_not_rebuilt_until_its_peers_are_healthy(brokers):
    _, node, peer = brokers.nodes
    marks = brokers.marks()
    async with under_load(brokers, "write-ahead log damaged while") as load:
        node.kill9()
        peer.kill9()
        damage(node)
        node.start()

        async def waits_for_peer() -> bool:
            return peer.name in await wait_problem(load, "broker_boot_failed")

        await eventually(waits_for_peer, "status names the missing peer", REPAIR_S)
        assert brokers.plans(marks) == {"Start"}
        load.strike()
        peer.start()
        await eventually(lambda: "Join" in brokers.plans(marks), "the node rejoins", REPAIR_S)
        await wait_replicated(brokers)
        load.measure("whole after the other was started, s")


@pytest.mark.parametrize("started", ["4.3"], indirect=True)  # RabbitMQ 4.0 uses Mnesia instead of Khepri.
async def test_node_without_its_metadata_does_not_form_a_second_cluster(brokers):
    node, *peers = brokers.nodes
    async with under_load(brokers, "metadata lost in a power failure") as load:
        for member in brokers.nodes:
            member.kill9()
        settlements = len(node.events("ClusterSettled"))
        configs = node.data.glob(f"{node.name}/coordination/*/*/config")
        [config] = [path for path in configs if b"rabbitmq_metadata" in path.read_bytes()]
        config.write_bytes(b"")
        node.start()
        assert await wait_problem(load, "cluster_blocked") == Mentions(node.name, "lost its metadata")
        load.measure("reported, s")
        assert len(node.events("ClusterSettled")) == settlements

        load.strike()
        node.kill9()
        node.wipe()
        for member in (*peers, node):
            member.start()
        await wait_replicated(brokers)
        load.measure("whole after the fix, s")


@contextmanager
def bad_configuration(node: Node) -> Iterator[None]:
    file = node.home / "rabbitmq.conf"
    text = file.read_text()
    file.write_text(f"{text}no_such_setting = 1\n")
    try:
        yield
    finally:
        file.write_text(text)


@contextmanager
def full_disk(node: Node) -> Iterator[None]:
    """Move a stopped node's data to a small file system, and fill that for the duration of the block."""
    copy = node.home / "copy"
    subprocess.run(["cp", "-a", node.data, copy], check=True)
    subprocess.run(["mount", "-t", "tmpfs", "-o", "size=200m", "tmpfs", node.data], check=True)
    subprocess.run(["cp", "-a", f"{copy}/.", node.data], check=True)
    shutil.rmtree(copy)
    filler = node.data / "filler"
    filler.write_bytes(bytes(shutil.disk_usage(node.data).free))
    try:
        yield
    finally:
        filler.unlink()


@pytest.mark.parametrize(
    ("name", "fault", "cause"),
    [("bad configuration", bad_configuration, "configuration"), ("disk full", full_disk, "space")],
)
async def test_node_that_cannot_boot_for_another_reason_keeps_its_data(brokers, name, fault, cause):
    node = brokers.nodes[2]
    marks = brokers.marks()
    async with under_load(brokers, name) as load:
        node.kill9()
        with fault(node):
            node.start()
            assert await wait_problem(load, "broker_boot_failed") == Mentions(node.name, cause)
            load.measure("reported, s")
            await anyio.sleep(30)  # This is enough time for a rebuild to start.
        load.strike()
        await wait_replicated(brokers)
        load.measure("whole after the fix, s")
        await brokers.wait_settled()

    assert brokers.plans(marks) == {"Start"}


async def test_serving_node_is_not_killed_when_its_status_checks_time_out(brokers):
    """On a starved host, the tools time out while the broker still serves. Here, they are delayed instead."""
    node = brokers.nodes[2]
    slow = node.home / "slow"
    command = node.home / "enter"
    enter = node.environment()["FOGACTORS_CLUSTER__COMMAND"]
    command.write_text(f'#!/bin/sh\n[ "$1" = rabbitmq-server ] || [ ! -e {slow} ] || sleep 600\nexec {enter} "$@"\n')
    command.chmod(0o755)
    async with under_load(brokers, "status checks time out") as load:
        node.kill9()
        slow.touch()
        starts = len(node.events("BrokerStarted"))
        # With the wrong password, the sentinel cannot use the management API either.
        url = node.environment()["FOGACTORS_BUS__URL"].replace("//", "//sentinel:wrong@")
        node.start(CLUSTER__COMMAND=str(command), CLUSTER__BOOT_TIMEOUT_S="20", BUS__URL=url)
        await eventually(node.running, "the node serves", REPAIR_S)
        await anyio.sleep(75)  # Three status checks time out meanwhile.

        assert len(node.events("BrokerStarted")) == starts + 1
        assert len(await node.running()) == 3
        load.figures["restarts"] = 0
    node.kill9()
    node.start()
