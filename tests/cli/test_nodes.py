"""Test the output of `fogactors nodes`. Executor heartbeats are tested in tests/wire/test_access_servers.py."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta

from typer.testing import CliRunner

from fogactors.cli.main import app
from fogactors.cli.nodes import node_table, print_heartbeats
from fogactors.runtime.observe.terminal import create_console
from fogactors.store.heartbeats import merge_heartbeats
from fogactors.store.nodes import merged
from fogactors.wire.monitoring import BatchCounts, DeviceUsage, Heartbeat, NodeState, UplinkReport
from tests.support.errors import Mentions

NOW = datetime(2030, 1, 2, 3, 4, 5, tzinfo=UTC)


def test_node_table_shows_capacity_usage_and_clock_skew(capsys):
    busy = {"tier": "light", "cpu": 0.5, "memory_mb": 512, "cpu_used": 0.25, "memory_used_mb": 256, "running": 1}
    print_heartbeats(
        [
            Heartbeat(node="edge1", role="tier-executor-light", at=NOW - timedelta(seconds=12), **busy),
            Heartbeat(node="hub", role="dlq-reaper", at=NOW, lag_s=1.5, clock_skew_s=-3600.2),
        ],
        NOW,
    )
    assert [line.rstrip() for line in capsys.readouterr().out.splitlines()] == [
        "node   role                 beat      lag    cpu       memory       running  processes",
        "edge1  tier-executor-light  12 s ago  0 s    0.25/0.5  256/512 MiB        1",
        "hub    dlq-reaper           0 s ago   1.5 s",
        Mentions("hub", 3600, "NTP"),
    ]


def test_untrusted_name_cannot_break_table_layout(capsys):
    """Markup, line breaks and terminal codes are printed literally. Piped output is not truncated or wrapped."""
    print_heartbeats([Heartbeat(node="[/red]\nforged\x1b[2J", role="r" * 200, at=NOW, clock_skew_s=60)], NOW)
    _, row, skew = capsys.readouterr().out.splitlines()
    assert row.split()[:2] == [r"[/red]\nforged\x1b[2J", "r" * 200]
    assert skew.startswith(r"[/red]\nforged\x1b[2J: ")


def test_nodes_command_rejects_embedded_store(monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)
    left = CliRunner().invoke(app, ["nodes"])
    assert left.exit_code == 2
    assert left.stderr == Mentions("[bus] url", "fogactors up")


def test_labels_are_listed_if_a_worker_has_any(capsys):
    plain = Heartbeat(node="edge1", role="worker-lab", at=NOW)
    print_heartbeats([plain, Heartbeat(node="edge2", role="worker-lab", at=NOW, labels=("berlin", "gpu"))], NOW)
    header, _, labeled = capsys.readouterr().out.splitlines()
    assert (header.split()[-1], labeled.split()[-1]) == ("labels", "berlin,gpu")


def test_node_row_shows_usage_and_backlog(capsys):
    uplink = UplinkReport(messages=1200, size=3 << 20, age_s=240)
    node = NodeState(name="north", at=NOW, cpu_percent=0, memory_percent=61, round_trip_s=0.104, uplink=uplink)
    create_console().print(node_table([node], NOW + timedelta(seconds=8)))
    assert [line.rstrip() for line in capsys.readouterr().out.splitlines()] == [
        "node   state    contact  round trip  cpu  memory  backlog",
        "north  OFFLINE  8 s ago      104 ms   0%     61%  1,200 messages, 3.0 MiB, oldest 4 min",
    ]


def test_devices_and_batches_are_summed_over_processes(capsys):
    def process(share: float, items: int) -> Heartbeat:
        devices = (DeviceUsage("gpu", "0", share), DeviceUsage("gpu", "1"))
        return Heartbeat(node="n", role="w", at=NOW, devices=devices, batches={"embed": BatchCounts(1, items)})

    beats = [merge_heartbeats([process(0.25, 32), process(0.25, 32)]), process(0.25, 2)]
    create_console().print(node_table(merged((), beats, NOW), NOW))
    print_heartbeats(beats, NOW)
    _, node, *_, batches = capsys.readouterr().out.splitlines()
    assert (node.split()[-2:], batches.split()) == (["gpu", "0.75/2"], ["embed", "3", "22.0"])
