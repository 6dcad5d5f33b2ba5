"""The number of the store's format, which keeps older versions from misreading messages and records.

Every process rejects a store with a higher number at startup (see `capabilities.py`). The records of earlier formats
remain readable, so an upgrade only has to raise the number. A running process does not check it again, so that must
wait until every older process has stopped.
"""

from contextlib import suppress
from typing import Final

from fogactors.errors import StoreFull, StoreRejected, StoreUnsupported
from fogactors.store.heartbeats import HeartbeatOperations

FORMAT_KEY: Final = "fog:format"
FORMAT: Final = 2
"""The current format. A store without `FORMAT_KEY` is new or has format 1, which versions 0.3 and 0.4 used."""
_OLD_HEARTBEAT: Final = "beat/1"
_MAX_LISTED: Final = 3


class FormatOperations(HeartbeatOperations):
    """The `Store` method that raises the format."""

    _has_raised_format = False

    async def raise_format(self) -> None:
        """Lock out older versions. Call this before sending or storing any of an application's values.

        `fogactors up` needs no number here, because its protocol and its journal have their own.

        Raises:
            StoreUnsupported: A process of an older version is running.
            StoreUnavailable: The store is unreachable.
        """
        if self.transport.is_embedded or self._has_raised_format:
            return
        old: list[str] = []
        # A role without the permissions leaves this to the workers. The reaper must start even if the store is full.
        with suppress(StoreRejected, StoreFull):
            if await self.transport.command("read the format", "GET", FORMAT_KEY, durable=False) is None:
                old = await self._old_processes()
                if not old:
                    await self.transport.command("raise the format", "SETNX", FORMAT_KEY, FORMAT, durable=False)
        if old:
            listed = ", ".join(old[:_MAX_LISTED]) + (", ..." if old[_MAX_LISTED:] else "")
            raise StoreUnsupported(
                f"processes of an older version of fogactors are using the store ({listed}), and would misread this "
                "version's messages; stop all of them, and wait for the heartbeats of any that were killed to expire"
            )
        self._has_raised_format = True

    async def _old_processes(self) -> list[str]:
        """Describe the processes that have format 1. Edge sites are omitted, because their gateway rejects them."""
        beats = await self.heartbeats(prune=False)
        return [f"{beat.role} on {beat.node}" for beat in beats if beat.schema == _OLD_HEARTBEAT and not beat.uplink]
