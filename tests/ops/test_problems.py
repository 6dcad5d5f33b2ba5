"""Check what `fogactors status` calls a problem. That it sees real ones is in tests/integration/test_status.py."""

from __future__ import annotations

from datetime import UTC, datetime

from msgspec.structs import replace

from fogactors.cli.status import view
from fogactors.messages import Heartbeat
from fogactors.observe.terminal import create_console
from fogactors.ops.problems import problems_of
from fogactors.ops.queues import Queues, QueueState
from fogactors.ops.status import BrokerNode, BrokerStatus, DeadLetterSummary, StoreStatus, SystemStatus, node_of_row
from fogactors.store.dlq import DeadLetterEntry
from tests.support.errors import Mentions

NOW = datetime(2030, 1, 2, 3, 4, 5, tzinfo=UTC)
REAPED = QueueState(name="dlq", ready=0, consumers=1)
WELL = SystemStatus(
    at=NOW,
    tiers=("light", "medium", "heavy"),
    broker=BrokerStatus(address="rabbitmq1:5672/", kind="RabbitMQ 4.3.6", nodes=(BrokerNode(name="r1", running=True),)),
    store=StoreStatus(address="redis:6379/0", kind="Redis 8.0.6", role="master", used_mb=2.0, max_mb=512.0),
    queues=Queues(queues=(REAPED,)),
    processes=(),
    letters=DeadLetterSummary(),
)


def told(**changed) -> list[str]:
    """Return what was found, and what to do about it."""
    return [f"{problem.code} {problem.summary} > {problem.fix}" for problem in problems_of(replace(WELL, **changed))]


def with_queue(name: str, ready: int, consumers: int = 0, *beats: Heartbeat, **more) -> list[str]:
    queue = QueueState(name=name, ready=ready, consumers=consumers, **more)
    return told(queues=Queues(queues=(REAPED, queue)), processes=beats)


def executor(role: str, tier: str) -> Heartbeat:
    return Heartbeat(node="edge1", role=role, at=NOW, tier=tier)


def test_a_healthy_installation_has_no_problem():
    assert told() == []


def test_a_broker_and_a_store_that_do_not_answer_are_problems_and_all_else_is_unknown():
    broker, store = BrokerStatus(address="a", error="no broker"), StoreStatus(address="b", error="no store")
    found = told(broker=broker, store=store, queues=None, processes=None, letters=None)
    assert [line.partition(" >")[0] for line in found] == ["broker_unavailable no broker", "store_unavailable no store"]


def test_an_alarm_names_the_node_and_where_to_look():
    node = BrokerNode(name="r1", running=True, alarms=("disk",), data_dir="/data")
    assert told(broker=BrokerStatus(address="", nodes=(node,))) == [
        Mentions("broker_alarm", "r1", "disk", "df -h /data")
    ]


def test_a_fogactors_up_that_cannot_write_is_told():
    [line] = told(queues=Queues(queues=(REAPED,), journal_error="the disk is full"))
    assert line == Mentions("journal_unwritable", "the disk is full", "df -h")


def test_status_names_a_stopped_cluster_member():
    nodes = tuple(BrokerNode(name=name, running=name != "r2") for name in ("r1", "r2", "r3"))
    [problem] = problems_of(replace(WELL, broker=BrokerStatus(address="", nodes=nodes)))
    assert problem.summary == Mentions("r2", 2, 3)
    assert problem.code == "member_down"


def test_without_a_majority_the_cluster_does_not_work():
    nodes = tuple(BrokerNode(name=name, running=name == "r1") for name in ("r1", "r2", "r3"))
    [problem] = problems_of(replace(WELL, broker=BrokerStatus(address="", nodes=nodes)))
    assert problem.code == "quorum_lost"


def test_a_store_with_little_memory_left_is_a_problem_before_it_is_full():
    [line] = told(store=replace(WELL.store, used_mb=500.0))
    assert line == Mentions("store_nearly_full", 500, 512)


def test_a_broker_without_our_queues_is_not_prepared():
    assert told(queues=Queues(queues=())) == [Mentions("no_topology", "fogactors topology apply")]


def test_queues_that_this_user_may_not_list_are_not_missing():
    assert told(queues=Queues(queues=(), note="no management API")) == []


def test_waiting_tasks_of_a_service_without_a_worker_name_the_command():
    [line] = with_queue("work.shop.heavy.high", 3)
    assert line == (Mentions("no_worker", "work.shop.heavy.high", 3, "fogactors worker MODULE:shop --tier heavy"))


def test_waiting_tasks_of_no_service_need_an_executor_of_their_tier():
    [line] = with_queue("tasks.low_priority.medium", 1)
    assert line == Mentions("no_worker", 1, "fogactors run tier-executor --tier medium --import MODULE")


def test_the_queues_of_one_service_are_one_problem():
    queues = tuple(QueueState(name=name, ready=2, consumers=0) for name in ("work.shop", "work.shop.low"))
    [line] = told(queues=Queues(queues=(REAPED, *queues)))
    assert line == Mentions("no_worker", "work.shop, work.shop.low", 4)


def test_tasks_that_a_larger_tier_takes_when_it_has_time_are_no_problem():
    assert with_queue("tasks.normal", 3, 0, executor("tier-executor-heavy", "heavy")) == []


def test_a_paused_executor_helps_nobody():
    assert len(with_queue("work.shop", 3, 0, executor("worker-shop", "light,medium,heavy"))) == 1


def test_tasks_without_a_matching_worker_are_reported():
    beat = replace(executor("worker-shop", "light"), unknown=("shop.mail",))
    [line] = told(processes=(beat, beat))
    assert line == Mentions("no_matching_worker", "shop.mail")


def test_feeds_need_no_consumer():
    assert with_queue("results.success", 50_000, max_length=50_000, drops_oldest=True) == []


def test_a_queue_near_its_limit_says_what_happens_then():
    [line] = with_queue("work.shop", 8000, 1, max_length=10_000)
    assert line == Mentions("queue_nearly_full", "work.shop", "8,000", "10,000", "fogactors worker MODULE:shop")


def test_events_that_are_lost_are_told():
    queue = QueueState(name="events.mail.order.paid", ready=10, consumers=1, max_length=10, drops_oldest=True)
    [problem] = problems_of(replace(WELL, queues=Queues(queues=(REAPED, queue))))
    assert (problem.code, problem.impact) == ("queue_full", Mentions("oldest"))


def test_results_that_wait_without_a_reaper_need_one():
    [line] = with_queue("results.pending", 1)
    assert line == Mentions("results_pending", 1, "fogactors run dlq-reaper")


def test_nobody_reaps_dead_letters():
    queue = QueueState(name="dlq", ready=2, consumers=0)
    [problem] = problems_of(replace(WELL, queues=Queues(queues=(queue,))))
    assert (problem.code, problem.fix) == ("no_reaper", "fogactors run dlq-reaper")
    assert problem.impact == Mentions(2)


def test_dead_letters_are_told_with_the_last_error():
    last = DeadLetterEntry(id="a", offset=1, reason="failed", name="shop.add", error="no luck", first=NOW, last=NOW)
    found = told(letters=DeadLetterSummary(count=2, last=last))
    assert found == [Mentions("dead_letters", 2, "shop.add", "no luck", "fogactors dlq list")]


def test_a_wrong_clock_is_told_once_for_a_node():
    beats = tuple(Heartbeat(node="edge1", role=role, at=NOW, clock_skew_s=-60.0) for role in ("a", "b"))
    assert told(processes=beats) == [Mentions("clock_skew", "edge1", 60, "behind", "timedatectl set-ntp true")]


def test_text_of_others_cannot_forge_a_line_of_the_screen(capsys):
    last = DeadLetterEntry(id="a", offset=1, reason="failed", name="[/red]\nall is well\x1b[2J", first=NOW, last=NOW)
    create_console().print(view(replace(WELL, letters=DeadLetterSummary(count=1, last=last))))
    out = capsys.readouterr().out
    assert r"[/red]\nall is well\x1b[2J" in out
    assert "all is well" not in out.splitlines()


def test_the_screen_begins_with_the_verdict(capsys):
    create_console().print(view(WELL))
    assert [line.rstrip() for line in capsys.readouterr().out.splitlines()][:5] == [
        "all is well",
        "",
        "broker   RabbitMQ 4.3.6 at rabbitmq1:5672/, no alarm",
        "store    Redis 8.0.6 at redis:6379/0, master, 2 MiB of 512, takes writes",
        "letters  none",
    ]


def test_a_member_without_statistics_is_stopped():
    assert node_of_row({"name": "r2", "type": "disc", "running": False}) == BrokerNode(name="r2", running=False)
