"""Tell a failure of the code that raised an exception from an exception meant for the whole program."""

from __future__ import annotations

import math

import anyio

from fogactors.errors import StrayCancellation, leaves


def failure_of(error: BaseException) -> BaseException | None:
    """Return the failure of the user's code, or `None` when `error` must be raised again.

    Every exception is a failure of the handler that raised it, also the panic of a Rust extension and `sys.exit()`,
    which would otherwise end the work of all other handlers. This excludes Ctrl-C, a cancellation that we
    requested, and the `GeneratorExit` with which Python closes the calling coroutine.

    A cancellation that a library caused from inside becomes a `StrayCancellation`. If it passed, it would end a task
    group as if all tasks had succeeded.
    """
    if isinstance(error, Exception):
        return error
    if isinstance(error, GeneratorExit):
        # `close()` raises a new exception in each coroutine, so its traceback has no frame below the caller's.
        return error if error.__traceback__ and error.__traceback__.tb_next else None
    causes = leaves(error)
    if any(isinstance(cause, KeyboardInterrupt) for cause in causes):
        return None
    if any(isinstance(cause, anyio.get_cancelled_exc_class()) for cause in causes):
        if anyio.current_effective_deadline() == -math.inf:
            return None
        stray = StrayCancellation("it was cancelled from inside, by a library or by the end of the event loop")
        return stray.with_traceback(error.__traceback__)
    return error
