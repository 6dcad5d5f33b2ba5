"""The measures of scheduling quality. They depend only on when and where each job ran."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Sequence

from .workloads import Job, Run, Workload

GRACE_S = 0.1
"""How long a job may wait before free capacity counts as idle, in seconds."""

_OVERDUE, _STARTED, _FINISHED = range(3)


def measure(workload: Workload, runs: Sequence[Run]) -> dict[str, float]:
    """Return all metrics by name. `runs` has one item per job, in the same order."""
    makespan_s = max(run.finished_s for run in runs)
    metrics = {
        "makespan_s": makespan_s,
        "makespan_ratio": makespan_s / lower_bound_s(workload),
        "idle_slot_s": idle_slot_s(workload, runs),
    }
    waits: defaultdict[str, list[float]] = defaultdict(list)
    for job, run in zip(workload.jobs, runs, strict=True):
        waits[job.priority].append(run.started_s - job.arrival_s)
    for priority, values in waits.items():
        values.sort()
        for percent in (50, 99):
            metrics[f"{priority}_p{percent}_s"] = values[len(values) * percent // 100]
    return metrics


def lower_bound_s(workload: Workload) -> float:
    """Return a lower bound on the time at which any scheduler can finish the workload.

    After a job arrives, the workload cannot finish until the fastest node could have run that job, or until the whole
    fleet could have run that job and all later ones, whichever takes longer.
    """
    throughput = sum(node.cpu * node.speed for node in workload.nodes)
    top_speed = max(node.speed for node in workload.nodes)
    bound_s = 0.0
    remaining_work = 0.0
    for job in reversed(workload.jobs):
        remaining_work += job.duration_s * job.cpu
        bound_s = max(bound_s, job.arrival_s + max(remaining_work / throughput, job.duration_s / top_speed))
    return bound_s


def idle_slot_s(workload: Workload, runs: Sequence[Run]) -> float:
    """Return the slot-seconds, or core-seconds, that jobs could have used after waiting for `GRACE_S`."""
    jobs = workload.jobs
    events: list[tuple[float, int, int]] = []
    for index, (job, run) in enumerate(zip(jobs, runs, strict=True)):
        events += (run.started_s, _STARTED, index), (run.finished_s, _FINISHED, index)
        if run.started_s > job.arrival_s + GRACE_S:
            events.append((job.arrival_s + GRACE_S, _OVERDUE, index))
    events.sort()

    free_cpu = [float(node.cpu) for node in workload.nodes]
    free_mb = [node.memory_mb for node in workload.nodes]
    free_slots = sum(free_cpu)
    overdue: dict[int, Job] = {}
    total = 0.0
    previous_s = 0.0
    for now_s, kind, index in events:
        if overdue:
            if workload.is_sized:
                usable = _pack(overdue.values(), free_cpu, free_mb)
            else:
                usable = min(len(overdue), free_slots)
            total += max(usable, 0) * (now_s - previous_s)
        previous_s = now_s
        job = jobs[index]
        if kind == _OVERDUE:
            overdue[index] = job
            continue
        overdue.pop(index, None)
        sign = 1 if kind == _FINISHED else -1
        free_slots += sign
        free_cpu[runs[index].node] += sign * job.cpu
        free_mb[runs[index].node] += sign * job.memory_mb
    return total


def _pack(jobs: Iterable[Job], free_cpu: list[float], free_mb: list[int]) -> float:
    """Return the number of cores that the jobs would use if each were placed on the first node that it fits."""
    free_cpu = free_cpu.copy()
    free_mb = free_mb.copy()
    used = 0.0
    for job in jobs:
        for node, cpu in enumerate(free_cpu):
            if job.cpu <= cpu + 1e-9 and job.memory_mb <= free_mb[node]:
                free_cpu[node] -= job.cpu
                free_mb[node] -= job.memory_mb
                used += job.cpu
                break
    return used
