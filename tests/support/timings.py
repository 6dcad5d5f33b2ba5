"""Short timings for tests that wait for a poll, a retry or a store timeout in real time."""

from msgspec.structs import replace

from fogactors.util.timings import Timings

FAST = Timings(store_timeout_s=0.2, store_load_s=0.2, retry_s=0.1, result_poll_s=0.1, executor_tick_s=0.1)


def fast(**changes: float) -> Timings:
    """Return `FAST` with the given fields changed."""
    return replace(FAST, **changes)
