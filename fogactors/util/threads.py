"""Run blocking calls that may hang in threads."""

from collections.abc import Callable

import anyio
import anyio.to_thread


async def run_abandonable[T](function: Callable[..., T], *args: object) -> T:
    """Call a function in a thread. If the caller is cancelled, the thread continues and its result is discarded.

    The call counts toward anyio's default thread limit only while the caller waits. Since anyio 4.17, an abandoned
    thread keeps its token, so a disk or a DNS server that hangs would eventually block every other user of that limit.
    """
    async with anyio.to_thread.current_default_thread_limiter():
        return await anyio.to_thread.run_sync(function, *args, abandon_on_cancel=True, limiter=anyio.CapacityLimiter(1))
