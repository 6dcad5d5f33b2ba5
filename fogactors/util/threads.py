"""Use threads for blocking calls that may hang."""

from collections.abc import Callable

import anyio
import anyio.to_thread


async def run_abandonable[T](function: Callable[..., T], *args: object) -> T:
    """Call a function in a thread. If the caller is cancelled, the thread continues and its result is discarded.

    The call counts toward anyio's default thread limit only while the caller waits. With `abandon_on_cancel` alone,
    anyio 4.17 and later count an abandoned thread until its call returns. An unresponsive disk or DNS server would
    then eventually exhaust the limit and block all other calls that share it.
    """
    async with anyio.to_thread.current_default_thread_limiter():
        return await anyio.to_thread.run_sync(function, *args, abandon_on_cancel=True, limiter=anyio.CapacityLimiter(1))
