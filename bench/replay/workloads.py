"""Nodes and tasks for the scheduling benchmark, either generated or read from a trace file."""

from __future__ import annotations

import csv
import random
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import cycle, islice
from pathlib import Path
from typing import NamedTuple

LONGEST_S = 4.0
"""The maximum duration of a task at full speed, in seconds.

Without this cap, a single task would determine the makespan (the total time to finish the workload).
"""
MB_PER_CORE = 2048
GENERATED = ("steady", "mixed", "bursts")


class Node(NamedTuple):
    """A worker with `cpu` cores (or slots). A task takes `duration_s / speed` seconds on it."""

    cpu: int
    speed: float

    @property
    def memory_mb(self) -> int:
        return self.cpu * MB_PER_CORE


class Job(NamedTuple):
    """A task that sleeps. In a workload without sizes, it declares no requirements and takes one slot."""

    arrival_s: float
    duration_s: float
    priority: str = "normal"
    cpu: float = 1.0
    memory_mb: int = 0


class Run(NamedTuple):
    """One run of a job: the index of its node, and its times in seconds since the start of the workload."""

    node: int
    started_s: float
    finished_s: float


@dataclass(frozen=True)
class Workload:
    """A fleet and its jobs in order of arrival. With `is_sized`, the jobs declare their CPU and memory."""

    nodes: Sequence[Node]
    jobs: Sequence[Job]
    is_sized: bool = False


SLOT_FLEET = (Node(8, 1.0), Node(4, 1.0), Node(4, 0.5), Node(2, 0.5))
SIZED_FLEET = (Node(16, 1.0), Node(8, 1.0), Node(4, 0.5), Node(4, 0.5))


def fleet(count: int, *, is_sized: bool) -> list[Node]:
    """Return `count` nodes by repeating a pattern of four different nodes."""
    return list(islice(cycle(SIZED_FLEET if is_sized else SLOT_FLEET), count))


def read_trace(path: Path, cpu_divisor: float = 1, memory_divisor: float = 1) -> list[Job]:
    """Read a CSV file with the columns `arrival_s`, `duration_s`, and optionally `priority`, `cpu` and `memory_mb`."""
    with path.open(newline="") as file:
        jobs = [
            Job(
                float(row["arrival_s"]),
                float(row["duration_s"]),
                row.get("priority") or "normal",
                float(row["cpu"]) / cpu_divisor if row.get("cpu") else 1.0,
                int(float(row.get("memory_mb") or 0) / memory_divisor),
            )
            for row in csv.DictReader(file)
        ]
    return sorted(jobs, key=lambda job: job.arrival_s)


def generate(kind: str, count: int, seed: int) -> list[Job]:
    """Generate jobs with log-normal durations, in arbitrary units of time.

    Args:
        kind: `steady` has Poisson arrivals and three priorities. `mixed` adds sizes of up to 4 cores and 8 GiB. In
            `bursts`, batches of similar tasks with one priority arrive at once, like the stages of a workflow.
        count: The number of jobs.
        seed: The seed of the random number generator.
    """
    rng = random.Random(seed)
    now = 0.0
    jobs: list[Job] = []
    while len(jobs) < count:
        cpu = 1.0
        memory_mb = 0
        if kind != "steady":
            cpu = rng.choice((0.25, 0.5, 1.0, 1.0, 1.5, 2.0, 3.0, 4.0))
            memory_mb = int(cpu * rng.choice((256, 1024, 1536, 2048, 3072)))
        duration = rng.lognormvariate(0, 1)
        if kind == "bursts":
            batch = range(rng.randint(1, 40))
            jobs += [Job(now, duration * rng.lognormvariate(0, 0.3), "normal", cpu, memory_mb) for _ in batch]
        else:
            jobs.append(Job(now, duration, rng.choices(("high", "normal", "low"), (1, 6, 3))[0], cpu, memory_mb))
        now += rng.expovariate(1)
    return jobs[:count]


def scale(jobs: Sequence[Job], nodes: Sequence[Node], *, span_s: float, load: float, is_sized: bool) -> Workload:
    """Fit jobs to a fleet.

    The last job arrives after `span_s` seconds. All durations are multiplied by one factor and capped at `LONGEST_S`,
    so that the jobs use the fraction `load` of the fleet during that time. Sizes are capped at the smallest node.
    """
    smallest = min(nodes)
    cores = [min(job.cpu, smallest.cpu) if is_sized else 1.0 for job in jobs]
    target = load * span_s * sum(node.cpu * node.speed for node in nodes)
    factor = 1e-3
    for _ in range(60):  # The cap makes the total work a nonlinear function of the factor.
        work = sum(min(job.duration_s * factor, LONGEST_S) * cpu for job, cpu in zip(jobs, cores, strict=True))
        if abs(work / target - 1) < 1e-9:
            break
        factor *= target / work
    compression = span_s / (jobs[-1].arrival_s or 1)
    scaled = [
        Job(
            job.arrival_s * compression,
            min(job.duration_s * factor, LONGEST_S),
            job.priority,
            cpu,
            max(1, min(job.memory_mb, smallest.memory_mb)) if is_sized else 0,
        )
        for job, cpu in zip(jobs, cores, strict=True)
    ]
    return Workload(nodes, scaled, is_sized)
