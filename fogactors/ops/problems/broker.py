"""Problems of the broker and its cluster."""

from __future__ import annotations

from collections.abc import Iterator

from fogactors.ops.formats import is_or_are
from fogactors.ops.problems.codes import START_UP, Problem
from fogactors.ops.status import UP, SystemStatus


def check_broker(snapshot: SystemStatus) -> Iterator[Problem]:
    if snapshot.broker.error:
        fix = "rabbitmq-diagnostics check_running    (on the broker's machine)"
        if snapshot.broker.kind == UP:
            fix = START_UP
        yield Problem(
            "broker_unavailable",
            snapshot.broker.error,
            "Tasks cannot be submitted. Workers resume when the broker recovers. Confirmed messages are kept.",
            fix,
        )

    for node in snapshot.broker.nodes:
        for alarm in node.alarms:
            hint = f"rabbitmq-diagnostics -n {node.name} status"
            if alarm == "disk":
                hint = f"df -h {node.data_dir}"
            yield Problem(
                "broker_alarm",
                f"{node.name} has a {alarm} alarm",
                "The whole broker blocks publishing until the alarm clears. Submissions wait and then fail.",
                f"{hint}    (on its machine)",
            )
    if snapshot.queues and snapshot.queues.journal_error:
        yield Problem(
            "journal_unwritable",
            f"`fogactors up` cannot write its data: {snapshot.queues.journal_error}",
            "Submissions fail until the data can be written. Running tasks continue.",
            "df -h    (is the disk full?)",
        )

    nodes = snapshot.broker.nodes
    down = [node.name for node in nodes if not node.running]
    left = len(nodes) - len(down)
    if down:
        if 2 * left > len(nodes):
            code = "member_down"
            impact = "The cluster works, but with less redundancy."
        else:
            code = "quorum_lost"
            impact = "Most queues are unavailable."
        yield Problem(
            code,
            f"{' and '.join(down)} {is_or_are(len(down))} down; "
            f"{left} of {len(nodes)} broker nodes {is_or_are(left)} running",
            impact,
            f"rabbitmq-diagnostics -n {down[0]} status    (is its machine up?)",
        )
