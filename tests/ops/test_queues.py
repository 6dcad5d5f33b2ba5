"""Check what `fogactors queues` makes of the broker's answers. That these are right is in tests/integration."""

from __future__ import annotations

import pytest

from fogactors.cli.queues import queue_table
from fogactors.observe.terminal import create_console
from fogactors.ops.queues import QueueState, merged, oldest_s_of, state_of_row, unfolded


def state(name: str, ready: int = 0, consumers: int = 0, **more) -> QueueState:
    return QueueState(name=name, ready=ready, consumers=consumers, **more)


def printed(capsys, *queues: QueueState, delayed: int = 0) -> list[list[str]]:
    create_console().print(queue_table(queues, delayed))
    return [line.split() for line in capsys.readouterr().out.splitlines()[1:]]


def test_a_row_of_the_management_api_has_rates_and_the_limit():
    stats = {"publish_details": {"rate": 2.0}, "ack_details": {"rate": 3.0}, "deliver_no_ack_details": {"rate": 1.0}}
    policy = {"max-length": 10, "overflow": "reject-publish"}
    row = {"name": "a", "messages_ready": 8, "messages_unacknowledged": 1, "consumers": 2, "message_stats": stats}
    found = state_of_row({**row, "effective_policy_definition": policy, "arguments": {"x-max-length": 20}})
    assert found == state("a", 8, 2, held=1, in_per_s=2.0, out_per_s=4.0, max_length=10)
    assert found.backlog_s == 2.0


def test_a_queue_without_traffic_or_policy_has_no_statistics():
    found = state_of_row({"name": "a", "effective_policy_definition": [], "arguments": {}})
    assert found == state("a", held=0, in_per_s=0.0, out_per_s=0.0)


def test_a_full_queue_drops_its_oldest_unless_its_policy_says_otherwise():
    assert state_of_row({"name": "a", "effective_policy_definition": {"max-length": 10}}).drops_oldest


def test_what_waits_for_room_counts_as_delayed_and_running_delays_are_summed_up():
    found = [state("work.a", 5), state("due.work.a", 3), state("retry.1", 2), state("retry.64", 4)]
    assert merged(found, set()) == ((state("work.a", 5, delayed=3, has_tasks=True),), 6)


def test_idle_queues_of_the_system_and_of_priorities_are_folded():
    idle = [
        state("tasks.normal", is_system=True),
        state("work.a"),
        state("work.a.high"),
        state("results.success", 9, 1),
    ]
    busy = [state("work.a.low", 1), state("dlq", 1, is_system=True)]
    feeds = [state("results.failed", 9, is_system=True)]
    assert [each.name for each in unfolded([*idle, *busy, *feeds])] == [
        "work.a",
        "results.success",
        "work.a.low",
        "dlq",
    ]


@pytest.mark.parametrize(
    ("queue", "shown"),
    [
        (state("q", 1200, 1, out_per_s=10.0), "2 min"),
        (state("q", 5, 0, out_per_s=0.0), "never"),
        (state("q", 5, 1, out_per_s=0.0), "?"),
    ],
)
def test_the_last_column_says_how_long_the_backlog_takes(capsys, queue, shown):
    [row] = printed(capsys, queue)
    assert " ".join(row[4:]) == shown


def test_a_name_that_somebody_else_chose_is_one_cell(capsys):
    [row] = printed(capsys, state("[/red]\nforged\x1b[2J", 1, 1))
    assert row[0] == r"[/red]\nforged\x1b[2J"


@pytest.mark.parametrize(
    ("ready", "delivered", "oldest_s"),
    [
        ([9, 5, 1, 0, 7], [], 10),  # no consumer, and empty 15 s ago
        ([25, 25, 25, 25, 25], [40, 30, 20, 10, 0], 10),  # all that waited 15 s ago were delivered since
        ([], [], 0),
    ],
)
def test_the_oldest_message_is_estimated_from_samples(ready, delivered, oldest_s):
    def samples(values):
        return {"samples": [{"sample": value, "timestamp": -5000 * at} for at, value in enumerate(values)]}

    row = {"messages_ready_details": samples(ready), "message_stats": {"deliver_get_details": samples(delivered)}}
    assert oldest_s_of(row) == oldest_s
