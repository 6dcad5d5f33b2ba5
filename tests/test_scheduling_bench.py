"""The scheduling benchmark: its metrics, and the quality of the executor's decisions in its simulation."""

from pathlib import Path

import pytest

from bench.replay import metrics, workloads
from bench.replay.simulation import Simulation
from bench.replay.workloads import Job, Node, Run, Workload
from fogactors.tasks.executor.state import RATE_WINDOW_S


def simulate(workload: Workload) -> dict[str, float]:
    runs, costs = Simulation(workload, round_trip_s=0.002).run()
    return metrics.measure(workload, runs) | costs


@pytest.mark.parametrize(("is_sized", "idle_slot_s"), [(False, 1.9), (True, 0)])
def test_capacity_is_idle_only_if_a_waiting_task_fits(is_sized: bool, idle_slot_s: float) -> None:
    memory_mb = 3000 * is_sized
    jobs = [Job(0, 2, "normal", 1, memory_mb), Job(0, 1, "high", 1, memory_mb)]
    measured = metrics.measure(Workload([Node(2, 1)], jobs, is_sized), [Run(0, 0, 2), Run(0, 2, 3)])
    assert measured["idle_slot_s"] == pytest.approx(idle_slot_s)
    assert (measured["high_p99_s"], measured["makespan_ratio"]) == (2, 1.5)


def test_workload_trace_is_scaled_to_requested_duration_and_load(tmp_path: Path) -> None:
    trace = tmp_path / "trace.csv"
    trace.write_text("arrival_s,duration_s,cpu,memory_mb,priority\n0,10,,,high\n50,20,,,\n100,9000,,,low\n")
    workload = workloads.scale(workloads.read_trace(trace), [Node(2, 0.5)], span_s=10, load=0.7, is_sized=False)
    assert workload.jobs == [Job(0, pytest.approx(1), "high"), Job(5, pytest.approx(2)), Job(10, 4, "low")]


def test_tasks_do_not_wait_in_a_full_worker() -> None:
    jobs = [Job(0, 5)] * 4 + [Job(1 + number / 4, 0.01, "high") for number in range(10)]
    measured = simulate(Workload([Node(1, 1), Node(1, 1), Node(3, 1)], jobs))
    assert measured["returns_per_task"] > 0
    assert measured["high_p99_s"] < 0.1
    assert measured["makespan_ratio"] < 1.05


@pytest.mark.parametrize("round_trip_s", [0.05, 0.3])
def test_short_tasks_are_not_limited_to_one_per_slot_and_round_trip(round_trip_s: float) -> None:
    jobs, slots = [Job(0, 0.001)] * 1000, 2
    runs, _ = Simulation(Workload([Node(slots, 1)], jobs), round_trip_s).run()
    round_trips = max(run.finished_s for run in runs) / round_trip_s
    assert round_trips < len(jobs) / slots / 5


def test_long_task_on_idle_worker_does_not_increase_prefetch() -> None:
    """The low-priority tasks trigger two throughput measurements, the second just after the long task has started."""
    long_at = RATE_WINDOW_S - 0.005
    jobs = [Job(0, 0.001, "low"), Job(long_at, 5), Job(long_at + 0.012, 0.001, "low"), *[Job(long_at + 0.05, 5)] * 5]
    _, extras = Simulation(Workload([Node(1, 1)], jobs), 0.002).run()
    assert extras["returns_per_task"] * len(jobs) == 1  # Only the second low-priority task reaches the full worker.


@pytest.mark.expensive
@pytest.mark.parametrize("kind", workloads.GENERATED)
def test_generated_workload_finishes_near_the_lower_bound(kind: str) -> None:
    is_sized = kind != "steady"
    nodes = workloads.fleet(4, is_sized=is_sized)
    workload = workloads.scale(workloads.generate(kind, 600, seed=0), nodes, span_s=10, load=0.75, is_sized=is_sized)
    measured = simulate(workload)
    assert 1 <= measured["makespan_ratio"] < 1.3
    assert measured["subscriptions_per_task"] < 1.5
