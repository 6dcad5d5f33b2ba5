"""Support for running the background event loop under gevent.

gevent's monkey patching turns the loop's thread into a greenlet and makes every wait cooperative. However, asyncio
records the running loop for each operating system thread, so all other greenlets would appear to run in the loop. The
blocking API, `asyncio.run` and Django's ORM would then all reject their calls.

A native thread is not an alternative. Any thread that the loop starts would still be a greenlet, and the loop would
share gevent's locks with another thread.
"""

from __future__ import annotations

import asyncio
from importlib import import_module
from typing import Any


def hide_from_other_greenlets(loop: asyncio.AbstractEventLoop) -> None:
    """Unset the running loop whenever `loop` yields to another greenlet."""
    hub = import_module("gevent").get_hub()
    suspended: object = None
    outer: asyncio.AbstractEventLoop | None = None

    # Despite their underscores, asyncio exports these two functions for implementers of event loops.
    def on_switch(event: str, greenlets: tuple[Any, Any]) -> None:
        nonlocal suspended, outer
        origin, target = greenlets
        if target is suspended:
            suspended, outer = None, asyncio._get_running_loop()
            asyncio._set_running_loop(loop)
        elif target is hub and asyncio._get_running_loop() is loop:
            suspended = origin
            asyncio._set_running_loop(outer)
        if previous is not None:
            previous(event, greenlets)

    # Wrapping the selector would not suffice, because the loop also yields when it starts a thread or waits for a lock.
    previous = import_module("greenlet").settrace(on_switch)
