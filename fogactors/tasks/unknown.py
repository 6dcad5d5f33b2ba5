"""Compute how long to delay a task or event that this worker does not recognize.

Another worker may be able to handle such a message, for example during a rolling deploy.
"""

from __future__ import annotations

from fogactors.tasks.retry import step_for
from fogactors.wire.topology import RETRY_STEPS_S


def next_delay_s(waited_s: float) -> int:
    """Return the next delay, in seconds, for a message that has waited `waited_s` seconds for a compatible worker."""
    return step_for(waited_s / 4, RETRY_STEPS_S)


def unmatched(mismatch: str, waited_s: float) -> str:
    """Return the error text for a message that is dead-lettered because no worker accepted its arguments."""
    return f"no worker accepted it for {duration(waited_s)}; {mismatch}" if waited_s else mismatch


def duration(seconds: float) -> str:
    """Format a waiting time for an error message."""
    return f"{seconds / 60:.0f} min" if seconds >= 120 else f"{seconds:.0f} s"
