"""Detect the problems that `fogactors status` reports.

The checks read only a status snapshot, so they can be tested without a broker. To add a problem, list its code and its
meaning in `codes.py`, add its check to `_CHECKS`, and run `make reference`.
"""

from collections.abc import Callable, Iterator
from typing import Final, Literal

from fogactors.ops.problems import broker, features, nodes, queues, servers, store
from fogactors.ops.problems.codes import Problem
from fogactors.ops.status import SystemStatus

__all__ = ["Area", "Problem", "problems_of", "problems_with_areas"]

Area = Literal["servers", "nodes", "queues", "actors", "schedules", "dead_letters"]

_CHECKS: Final[dict[Callable[[SystemStatus], Iterator[Problem]], Area]] = {
    servers.check_expired: "servers",
    broker.check_broker: "servers",
    broker.check_sentinels: "servers",
    store.check_store: "servers",
    broker.check_replicas: "servers",
    store.check_replication: "servers",
    store.check_store_memory: "servers",
    store.check_payloads: "servers",
    store.check_data_loss: "servers",
    store.check_damage: "servers",
    nodes.check_nodes: "nodes",
    nodes.check_site_applications: "nodes",
    nodes.check_uplinks: "nodes",
    nodes.check_site_names: "nodes",
    nodes.check_sites: "nodes",
    nodes.check_lost_processes: "nodes",
    nodes.check_worker_processes: "nodes",
    queues.check_topology: "queues",
    queues.check_consumers: "queues",
    nodes.check_workers: "nodes",
    queues.check_placements: "queues",
    queues.check_task_sizes: "queues",
    queues.check_task_devices: "queues",
    nodes.check_threads: "nodes",
    nodes.check_jobs: "nodes",
    nodes.check_restarts: "nodes",
    queues.check_queues: "queues",
    store.check_limits: "queues",
    queues.check_consumer_timeout: "queues",
    features.check_actors: "actors",
    features.check_schedules: "schedules",
    features.check_dead_letter_budget: "dead_letters",
    queues.check_reaper: "queues",
    features.check_dead_letters: "dead_letters",
    nodes.check_clocks: "nodes",
    servers.check_expiring: "servers",
    servers.check_completeness: "servers",
}
"""The checks in order of urgency."""


def problems_of(snapshot: SystemStatus) -> list[Problem]:
    """Return all problems in order of urgency."""
    return [problem for _, problem in problems_with_areas(snapshot)]


def problems_with_areas(snapshot: SystemStatus) -> list[tuple[Area, Problem]]:
    """Return all problems in order of urgency, each with the part of the installation that it affects."""
    return [(area, problem) for check, area in _CHECKS.items() for problem in check(snapshot)]
