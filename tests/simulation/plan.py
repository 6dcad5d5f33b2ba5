"""The configuration of one run, as chosen by its seed."""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass, replace
from random import Random


@dataclass(frozen=True)
class Plan:
    """The configuration of one run.

    Attributes:
        seconds: The duration of the period in which clients start operations and faults occur.
        concurrency: The number of tasks that each worker runs at a time.
        processes: The number of processes of each worker. Each has a fixed, equal share of its concurrency.
        rate: The number of operations per second.
        fault_interval_s: The mean time between faults.
        latency_s: The mean one-way latency of the network.
        skew_s: The maximum error of a node's wall clock.
    """

    seed: int
    seconds: float
    features: tuple[str, ...]
    faults: tuple[str, ...]
    workers: int
    concurrency: int
    rate: float
    fault_interval_s: float
    latency_s: float
    skew_s: float
    processes: int

    @classmethod
    def of(cls, seed: int, seconds: float, features: Collection[str], faults: Collection[str]) -> Plan:
        """Choose a plan that has some of the given features and faults.

        A small selection concentrates the run on a few interactions, which a uniform mix would rarely reach.
        """
        rng = Random(f"{seed} plan")

        def some_of(names: Collection[str]) -> tuple[str, ...]:
            size = min(len(names), rng.choice((1, 2, 2, 3, 3, 4, 6, len(names))))
            return tuple(sorted(rng.sample(sorted(names), size)))

        return cls(
            seed=seed,
            seconds=seconds,
            features=some_of(features),
            faults=some_of(faults),
            workers=rng.choice((1, 2, 2, 3, 3)),
            concurrency=rng.choice((2, 4, 16)),
            rate=rng.choice((2, 3, 5)),
            fault_interval_s=rng.choice((1.5, 3, 6)),
            latency_s=rng.choice((0.0002, 0.002, 0.02)),
            skew_s=rng.choice((0, 0, 3600)),
            processes=rng.choice((1, 2, 2)),
        )

    @property
    def uses_up(self) -> bool:
        """Whether the servers are one `fogactors up`, instead of a separate broker and store that keep no files."""
        return "restart_up" in self.faults or "clock_step" in self.faults

    def using(self, features: tuple[str, ...] | None, faults: tuple[str, ...] | None) -> Plan:
        """Return a copy with the given features and faults. `None` keeps the seed's choice."""
        return replace(self, features=features or self.features, faults=self.faults if faults is None else faults)

    def __str__(self) -> str:
        return (
            f"features: {', '.join(self.features)}\n"
            f"faults: {', '.join(self.faults) or 'none'}; one every {self.fault_interval_s:g} s\n"
            f"workers: {self.workers}, with concurrency {self.concurrency}; processes per worker: {self.processes}\n"
            f"operations: {self.rate:g} per second; "
            f"latency: {self.latency_s * 1000:g} ms; clock skew: up to {self.skew_s:g} s"
        )
