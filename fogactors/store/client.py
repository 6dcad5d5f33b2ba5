"""The store client."""

from collections.abc import Callable, Sequence
from contextlib import AbstractAsyncContextManager, suppress
from typing import ClassVar, NoReturn

import anyio
from msgspec import Struct, json

from fogactors.errors import StoreError, StoreUnavailable
from fogactors.store.attempts import AttemptOperations
from fogactors.store.breaker import within
from fogactors.store.budget import BudgetStore
from fogactors.store.clock import Clock
from fogactors.store.damage import DamageStore
from fogactors.store.groups import GroupOperations
from fogactors.store.heartbeats import HeartbeatOperations
from fogactors.store.history import HistoryStore
from fogactors.store.holds import HoldStore
from fogactors.store.idempotency import IdempotencyOperations
from fogactors.store.leases import LeaseOperations
from fogactors.store.loss import LossDetector
from fogactors.store.nodes import NodeStore
from fogactors.store.quarantine import QuarantineStore
from fogactors.store.results import ResultOperations
from fogactors.store.sites import SiteStore
from fogactors.store.statuses import StatusStore
from fogactors.store.transport import Notifications, Operations, Transport
from fogactors.util.entropy import jittered
from fogactors.wire.calls import BAD_VALUE
lazy from fogactors.store.format import raise_format


class Store(
    ResultOperations, AttemptOperations, IdempotencyOperations, LeaseOperations, GroupOperations, HeartbeatOperations
):
    """A client for Redis or the embedded store. Create one with `fogactors.store.connect.create_store`.

    Every operation raises `StoreUnavailable` while the store cannot be reached, and `StoreRejected` for errors that a
    retry cannot fix, such as a wrong password. Operations are safe to retry unless documented otherwise.

    Attributes:
        clock: The store's clock, which is authoritative whenever two machines must agree on a time.
        round_trip: The measured round-trip time to the store.
    """

    is_shared: ClassVar[bool] = True
    """Whether other processes can read what this client writes."""

    def __init__(self, transport: Transport) -> None:
        super().__init__(transport)
        self.clock = transport.clock
        self.round_trip = transport.round_trip
        self.budget = BudgetStore(transport)
        self.damage = DamageStore(transport)
        self.holds = HoldStore(transport)
        self.quarantine = QuarantineStore(transport)
        self.history = HistoryStore(transport)
        self.loss = LossDetector(transport)
        self.nodes = NodeStore(transport)
        self.sites = SiteStore(transport)
        self.statuses = StatusStore(transport)

    async def open(self, timeout: float = 10.0) -> None:
        """Connect and read the store's clock within `timeout` seconds. This also reopens a closed client."""
        self.transport.is_closed = False
        try:
            with anyio.fail_after(timeout):
                await self._read_clock("connect to the store")
        except TimeoutError:
            raise StoreUnavailable(f"the store did not reply within {timeout:g} s") from None

    async def check(self, timeout: float = 10.0, *, runs_scripts: bool = False, sends_values: bool = False) -> None:
        """Check that the server is supported and read its clock, in one round trip.

        Once a server has passed the check, later calls in this process only read the clock.

        Args:
            timeout: The timeout in seconds.
            runs_scripts: Whether the user must have permission to run scripts.
            sends_values: Whether the caller sends an application's values, and therefore needs `raise_format`. That
                adds a round trip to every call.

        Raises:
            StoreUnsupported: The server's version, mode, configuration or format is not supported.
        """
        asked = Clock.steady()
        time = await within(timeout, self.transport.check("connect to the store", runs_scripts=runs_scripts))
        self.transport.adjust_clock(time, asked)
        if sends_values:
            await within(timeout, raise_format(self))

    async def close(self) -> None:
        """Disconnect and stop all subscriptions. Further operations raise `StoreUnavailable`."""
        self.transport.is_closed = True
        await self.transport.disconnect()

    async def read_clock(self) -> None:
        """Read the store's time and adjust `clock`."""
        await self._read_clock("read the store's clock")

    async def _read_clock(self, operation: str) -> None:
        asked = Clock.steady()
        time = await self.transport.command(operation, "TIME", durable=False)
        self.transport.adjust_clock(time, asked)

    async def notify(self, channel: str, payload: str) -> None:
        """Publish a notification. Notifications can be lost, so subscribers must also poll."""
        await self.transport.command("notify", "PUBLISH", channel, payload, durable=False)

    def listen(self, *channels: str) -> AbstractAsyncContextManager[Notifications]:
        """Subscribe to channels. The subscription is active once the context is entered."""
        return self.transport.listen(*channels)

    async def subscribe[T: Struct](
        self,
        channel: str | Sequence[str],
        kind: type[T],
        receive: Callable[[T], None],
        *,
        retry_s: float,
        on_subscribed: Callable[[], None] = lambda: None,
        on_lost: Callable[[], None] = lambda: None,
    ) -> NoReturn:
        """Pass each notification on a channel to `receive` until cancelled, and resubscribe after a failure.

        Args:
            channel: The channel, or several channels.
            kind: The struct that the channel carries as JSON. Any other payload is skipped.
            receive: Called with each decoded notification.
            retry_s: The delay in seconds before resubscribing, if the store is unavailable or denies permission.
            on_subscribed: Called when a subscription starts. Use it to poll for changes that were missed.
            on_lost: Called when a subscription fails or cannot be started.
        """
        decode = json.Decoder(kind).decode
        channels = [channel] if isinstance(channel, str) else channel
        while True:
            with suppress(StoreError):
                async with self.listen(*channels) as notifications:
                    on_subscribed()
                    async for payload in notifications:
                        with suppress(*BAD_VALUE):
                            receive(decode(payload))
            on_lost()
            await anyio.sleep(jittered(retry_s))


class FeatureStore(Operations):
    """The base class for the store operations of a feature. Instances have no state, and are cheap to create."""

    def __init__(self, store: Store) -> None:
        super().__init__(store.transport)
