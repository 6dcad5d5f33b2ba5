"""An edge site's clients for the central broker and store."""

from __future__ import annotations

from fogactors.bus.base import Message
from fogactors.errors import BusUnavailable, FogError
from fogactors.features.client import CLIENT_HOOKS
from fogactors.runtime.connect import Clients, routes_of, tiers_of
from fogactors.tasks.client.idempotency import IdempotencyKeys
from fogactors.tasks.client.placements import PlacementClient
from fogactors.tasks.routes import placement_of


class Center:
    """The connection to the center, which the forwarder and the relay share.

    Attributes:
        error: The reason for the latest disconnection or failed connection attempt.
    """

    def __init__(self, clients: Clients) -> None:
        self.settings = clients.settings
        self.bus = clients.bus
        self.store = clients.store
        self.error: FogError | None = None
        self._placements: dict[str, PlacementClient] = {}

    def require_connection(self) -> None:
        """Raise `BusUnavailable` if the uplink is down."""
        if not self.bus.is_open:
            reason = self.error or "it has not connected yet"
            raise BusUnavailable(f"the uplink of site {self.settings.node.name} is down: {reason}")

    async def publish(self, exchange: str, key: str, message: Message, *, mandatory: bool = True) -> None:
        """Publish a message like `Bus.publish`, but without waiting for a connection."""
        self.require_connection()
        await self.bus.publish(exchange, key, message, mandatory=mandatory, timeout=self.settings.bus.publish_timeout_s)

    async def prepare(self, queue: str) -> None:
        """Request the creation of a queue if it belongs to a size class or label. See `PlacementClient.prepare`."""
        if (found := placement_of(queue, tiers_of(self.settings).names)) is None:
            return
        service, placement = found
        if service not in self._placements:
            routes = routes_of(self.settings, service)
            self._placements[service] = PlacementClient(self.bus, self.store, routes, self.settings.timings)
        await self._placements[service].prepare(str(placement))

    def keys(self, scope: str) -> IdempotencyKeys:
        """Return the idempotency keys of a service or task queue."""
        return CLIENT_HOOKS.keys(self.store, self.settings.store.idempotency_ttl_s, scope, self.settings.timings)
