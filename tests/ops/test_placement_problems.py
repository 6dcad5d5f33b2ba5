"""Test how `fogactors status` explains tasks that are waiting for a label or for a larger worker."""

import pytest
from msgspec.structs import replace

from fogactors.ops.problems import problems_of
from fogactors.ops.queues import Queues, QueueState
from fogactors.wire.monitoring import DeviceUsage, Heartbeat
from tests.ops.test_problems import NOW, REAPED, WELL, told, with_queue
from tests.support.errors import Mentions


def worker(node: str = "edge1", service: str = "lab", **fields) -> Heartbeat:
    fields = {"tier": "heavy", "cpu": 4, "memory_mb": 7000, "running": 1} | fields
    return Heartbeat(node=node, role=f"worker-{service}", at=NOW, services=(service,), **fields)


def test_status_reports_label_and_size_that_no_worker_provides():
    others = (
        worker(labels=("gpu",)),
        worker("big", memory_mb=9000),
        worker("x", "shop", labels=("gpu",), memory_mb=9000),
    )
    assert with_queue("work.lab.4cpu-8192mb@gpu.high", 3, 0, *others) == [
        Mentions("no_eligible_worker", 3, "lab", "4 cores", "8192 MiB", "--label gpu")
    ]


@pytest.mark.parametrize(
    ("placement", "need", "reason"),
    [
        ("light@gpuu", "the label gpuu", "has this label; the closest match is gpu."),
        ("light@GPU", "the label GPU", "has this label; the closest match is gpu."),
        ("heavy@berlin", "the label berlin and the heavy tier", "has this label."),
        ("8cpu@edge1", "the label edge1 and at least 8 cores", "large enough; edge1 has 4 cores and 7000 MiB."),
        ("16cpu", "at least 16 cores", "large enough; big has 12 cores and 7000 MiB."),
    ],
)
def test_status_explains_why_no_worker_qualifies(placement, need, reason):
    queues = Queues(queues=(REAPED, QueueState(name=f"work.lab.{placement}", ready=1, consumers=0)))
    beats = (worker(labels=("gpu",)), worker("big", cpu=12), worker("x", "shop", labels=("berlin",), cpu=64))
    (problem,) = problems_of(replace(WELL, queues=queues, processes=beats))
    assert problem.summary.endswith(f"a worker with {need}")
    assert reason in problem.impact


def test_queue_with_busy_eligible_worker_is_not_reported():
    assert with_queue("work.lab.light@edge1", 3, 0, worker()) == []


def test_queue_with_idle_eligible_worker_is_reported_as_having_no_worker():
    assert with_queue("work.lab.light@edge1", 3, 0, worker(running=0)) == [Mentions("no_worker", "MODULE:lab")]


@pytest.mark.parametrize(
    ("queue", "command"),
    [
        ("work.celery.light@mail", "fogactors worker --celery APP -Q mail"),
        ("work.celery.heavy", "fogactors worker --celery APP --tier heavy"),
    ],
)
def test_status_suggests_celery_options_for_celery_tasks(queue, command):
    assert with_queue(queue, 3, 0) == [Mentions(command)]


def test_task_too_large_for_one_worker_is_reported_unless_another_fits():
    small = worker(too_large={"train": (1, 8000)})
    assert told(processes=(small,)) == [Mentions("no_eligible_worker", "train", "8000 MiB")]
    assert told(processes=(small, worker("big", memory_mb=8000))) == []


def gpus(count: int) -> tuple[DeviceUsage, ...]:
    return tuple(DeviceUsage("gpu", str(number), 1) for number in range(count))


def test_queue_whose_devices_are_busy_is_not_reported():
    assert with_queue("work.lab.light@needs-gpu-2", 3, 0, worker(devices=gpus(3))) == []


@pytest.mark.parametrize(
    ("label", "need", "fix"),
    [
        ("needs-gpu-2", "with 2 gpu", "--provides gpu=0,1"),
        ("needs-camera-1-gpu-1", "with 1 camera and 1 gpu", "--provides camera=0 --provides gpu=0"),
    ],
)
def test_status_names_the_missing_devices(label, need, fix):
    site = replace(worker("north", devices=gpus(2)), role="site")
    beats = (worker(devices=gpus(1)), worker("edge2", devices=gpus(1)), worker("x", "shop", devices=gpus(2)), site)
    [problem] = with_queue(f"work.lab.light@{label}", 3, 0, *beats)
    assert problem == Mentions("no_eligible_worker", need, fix)
    assert "label" not in problem


def test_labeled_task_is_reported_unless_a_worker_has_its_devices():
    plain = worker(too_large={"embed": (1, 100)}, missing_devices={"embed": "needs-gpu-1"})
    assert told(processes=(plain,)) == [Mentions("no_eligible_worker", "embed", "--provides gpu=0")]
    assert told(processes=(plain, worker("edge2", devices=gpus(1)))) == []
