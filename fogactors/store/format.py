"""The number of the store's format, which keeps older versions from misreading messages and records.

Every process rejects a store that has another number at startup (see `capabilities.py`). The records of format 1 remain
readable, so an upgrade only has to set the number. A running process would not notice that, so the number is set only
after every older process has stopped.
"""

from contextlib import suppress
from functools import partial
from typing import Final

from fogactors.errors import StoreFull, StoreUnsupported
from fogactors.store.heartbeats import HeartbeatOperations

FORMAT_KEY: Final = "fog:format"
FORMAT: Final = 2
"""The current format. A store without `FORMAT_KEY` is new or has format 1, which versions 0.3 and 0.4 used."""
_OLD_HEARTBEAT: Final = "beat/1"
_MAX_LISTED: Final = 3


async def raise_format(store: HeartbeatOperations) -> None:
    """Lock out older versions. Call this before sending or storing any of an application's values.

    `fogactors up` needs no number here, because its protocol and its journal have their own.

    Raises:
        StoreUnsupported: A process of an older version is running.
        StoreError: The store is unreachable, or the user lacks a permission.
    """
    command = partial(store.transport.command, "raise the store's format", durable=False)
    if store.transport.is_embedded or await command("GET", FORMAT_KEY) is not None:
        return
    if old := await _old_processes(store):
        listed = ", ".join(old[:_MAX_LISTED]) + (", ..." if old[_MAX_LISTED:] else "")
        raise StoreUnsupported(
            f"processes of an older version of fogactors are using the store ({listed}), and would misread this "
            "version's messages; stop all of them, and wait for the heartbeats of any that were killed to expire"
        )
    with suppress(StoreFull):  # The reaper must start in order to free memory. A later check sets the key.
        await command("SETNX", FORMAT_KEY, FORMAT)


async def _old_processes(store: HeartbeatOperations) -> list[str]:
    """Describe the processes that have format 1. Edge sites are omitted, because their gateway rejects them."""
    beats = await store.heartbeats(prune=False)
    return [f"{beat.role} on {beat.node}" for beat in beats if beat.schema == _OLD_HEARTBEAT and not beat.uplink]
