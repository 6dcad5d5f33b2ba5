"""Send a signal that an operator has typed. This module prints nothing."""

import shlex

from msgspec import json

from fogactors.errors import ConfigError, SignalRejected
from fogactors.features.steps.signals import send_signal
from fogactors.store import Store
from fogactors.tasks.client.tracker import Tracker
from fogactors.util.nesting import check_nesting
from fogactors.wire.calls import BAD_VALUE, reason
from fogactors.wire.operations import TaskStatus


async def send_typed_signal(store: Store, tracker: Tracker, task_id: str, name: str, text: str) -> TaskStatus:
    """Send a signal whose value is the JSON in `text`, and return the status that its task had before.

    Raises:
        ConfigError: The text is not valid JSON.
        SignalRejected: See `Handle.signal`. The task may also be at an edge site, which has a separate store.
        StoreError: The store is unavailable or full.
    """
    typed = text.encode(errors="replace")
    check_nesting("the value of the signal", typed)
    try:
        value = json.format(typed, indent=-1)
    except BAD_VALUE as error:
        raise ConfigError(
            f"""the value of the signal must be JSON, such as 42 or "yes" with its quotes: {reason(error)}"""
        ) from None

    status = await tracker.where(task_id, wait_s=0)
    site, _, process = (status.worker or "").rpartition("/")
    if site and process == "site" and not status.is_finished:
        command = f"fogactors task signal --site {shlex.quote(site)}"
        raise SignalRejected(f"signal {name!r} for {task_id}: the task is at an edge site; use `{command}`")
    await send_signal(store, tracker.peek, task_id, name, value)
    return status
