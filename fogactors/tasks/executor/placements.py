"""Select the queues that an executor consumes from, based on its tiers and the size classes and labels in use.

The store lists the size classes and labels in use. While it is unavailable, the executor instead searches the broker
for the queues that it could consume. RabbitMQ then logs a `not_found` error for each of several hundred names.
"""

from collections.abc import Callable
from itertools import chain, product

import anyio

from fogactors.bus.base import Bus
from fogactors.core.loops import every
from fogactors.errors import AccessRefused, BusError, QueueMissing, StoreError
from fogactors.store import Store, placements_key
from fogactors.tasks.define.placement import Placement, size_classes
from fogactors.tasks.define.routes import TaskRoutes
from fogactors.tasks.define.tiers import Amount, Tiers
from fogactors.tasks.executor.config import ExecutorConfig
from fogactors.tasks.executor.held import HeldTask
from fogactors.tasks.executor.loader import Loader
from fogactors.tasks.executor.sources import Source
from fogactors.wire.topology import Topology

Consume = Callable[[list[Source[HeldTask]], Topology], None]


class Placements(Loader):
    """The placements that one executor serves. `consume` is called with the queues of each new placement."""

    def __init__(
        self, bus: Bus, store: Store, config: ExecutorConfig, tiers: Tiers, routes: TaskRoutes, consume: Consume
    ) -> None:
        super().__init__(self._load, config.timings)
        self._bus = bus
        self._store = store
        self._config = config
        self._tiers = tiers
        self._routes = routes
        self._consume = consume
        self._capacity = config.capacity_in(tiers)
        self._served = tuple(tier.name for tier in config.tiers_in(tiers))
        self._known: set[str] = set()
        self._has_loaded = False
        self._needs_search = False
        self._load_failed = anyio.Event()

    def tier_sources(self) -> list[Source[HeldTask]]:
        """Return the queues of the worker's tiers, which it consumes from unless it is dedicated."""
        if self._config.is_dedicated:
            return []
        priorities = self._routes.priorities
        largest = self._served[-1]
        sources: list[Source[HeldTask]] = []
        for tier in self._served:
            sources += self._sources(Placement(tier), is_preferred=tier == largest)
        return sorted(sources, key=lambda source: priorities.index(source.priority))

    def add(self, text: str) -> None:
        """Start consuming a placement's tasks if this worker is eligible for them."""
        placement = Placement.parse(text)
        config = self._config
        if text in self._known or not self._routes.is_on_demand(placement):
            return
        if config.is_dedicated and not placement.label:
            return
        if config.runs_everything or placement.suits(self._served, self._capacity.size, config.all_labels):
            self._known.add(text)
            # Prefer workers that fit every task in the size class. Otherwise, a task could be delivered to, and
            # requeued by, every worker that is slightly too small for it.
            sources = self._sources(placement, is_preferred=placement.always_fits(self._capacity.size))
            self._consume(sources, self._routes.topology_of(text))

    async def poll(self) -> None:
        """Reload periodically, in case an announcement was missed or the store has lost its data."""
        await every(self._timings.idle_s(self._timings.placement_poll_s), self.refresh)

    async def reload(self) -> None:
        """Reload the placements after connecting to the broker, because a disconnected worker misses announcements."""
        self._has_loaded = False
        self._needs_search = True
        await super().reload()

    async def search_broker(self) -> None:
        """Discover placements by querying the broker whenever the worker connects while the store is unavailable.

        AMQP cannot list queues, so each search checks every placement that the worker is eligible for. A search stops
        early if the store replies. The method then waits until another search is needed, and runs until cancelled.
        """
        labels = self._config.all_labels
        while True:
            await self._load_failed.wait()
            self._load_failed = anyio.Event()
            self._needs_search = False
            classes = size_classes(self._tiers.largest.size, self._capacity.size)
            for size, label in chain(product(self._served, labels), product(classes, ("", *labels))):
                placement = str(Placement(size, label))
                if placement not in self._known and await self._exists(placement):
                    self.add(placement)

    async def _exists(self, placement: str) -> bool:
        while not self._has_loaded:
            try:
                await self._bus.inspect(self._routes.route_for("normal", placement).queue)
            except QueueMissing, AccessRefused:
                break
            except BusError:
                await anyio.sleep(self._timings.retry_s)
            else:
                return True
        return False

    async def _load(self) -> None:
        if not self._routes.service:
            return
        key = placements_key(self._routes.service)
        try:
            stored = await self._store.members(key)
        except StoreError:
            if self._needs_search:
                self._load_failed.set()
            raise
        self._has_loaded = True
        self._needs_search = False
        for placement in sorted(stored):
            self.add(placement)
        for placement in self._known - stored:
            await self._store.join(key, placement)

    def _sources(self, placement: Placement, *, is_preferred: bool) -> list[Source[HeldTask]]:
        size = self._capacity.size
        least = placement.least or Amount(0, 0)
        tier = self._tiers.largest if placement.least else self._tiers.get(placement.size)
        need = self._capacity.need(tier, least.cpu or None, least.memory_mb or None)
        if not size.fits(need):
            need = size

        # Labeled and larger tasks take precedence, because fewer workers can run them. Size classes rank above the
        # largest tier.
        names = self._tiers.names
        share = min(1.0, max(least.cpu / size.cpu, least.memory_mb / size.memory_mb))
        precedence = names.index(tier.name) + share
        if placement.label:
            precedence += len(names) + 1

        return [
            Source(
                self._routes.route_for(priority, str(placement)).queue,
                tier.name,
                priority,
                need,
                precedence=precedence,
                is_preferred=is_preferred,
            )
            for priority in self._routes.priorities
        ]
