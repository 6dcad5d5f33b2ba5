"""A client's periodic check of the store."""

from collections.abc import Callable
from typing import Final

import anyio

from fogactors.errors import StoreError, StoreUnsupported
from fogactors.store import Store
from fogactors.util.timings import Timings

CHECK_INTERVAL_S: Final = 30.0
"""How often to check the store and read its clock, in seconds."""
OPTIONAL_REQUEST_S: Final = 1.0
"""The timeout in seconds for a store request without which the client can continue, such as the first check."""


class StoreCheck:
    """A periodic check that the store is supported. Each check also reads the store's clock.

    Workers and other server roles read the clock on each heartbeat, but clients do not send heartbeats.
    """

    def __init__(self, store: Store, timings: Timings) -> None:
        self._store = store
        self._timings = timings
        self._has_passed = False
        self._unsupported: StoreUnsupported | None = None

    def require_supported(self) -> None:
        """Raise `StoreUnsupported` if the store was unsupported when it last replied to a check."""
        error = self._unsupported
        if error is not None:
            raise StoreUnsupported(str(error), code=error.code)

    async def run_first(self) -> None:
        """Check the store before any task is submitted. Raises `StoreUnsupported`, but tolerates an outage."""
        with anyio.move_on_after(OPTIONAL_REQUEST_S):
            await self._check()
        self.require_supported()

    async def run_periodically(self, on_unsupported: Callable[[], None]) -> None:
        """Repeat the check until this method is cancelled, and call `on_unsupported` while the store is unsupported."""
        while True:
            if self._has_passed and not self._store.clock.needs_measurement:
                await anyio.sleep(self._timings.idle_s(CHECK_INTERVAL_S))
            else:
                await anyio.sleep(self._timings.retry_s)
            await self._check()
            if self._unsupported is not None:
                on_unsupported()

    async def _check(self) -> None:
        self._has_passed = False
        try:
            await self._store.check(sends_values=True)
        except StoreUnsupported as error:
            self._unsupported = error
        except StoreError:
            pass  # The next check follows soon.
        else:
            self._has_passed = True
            self._unsupported = None
