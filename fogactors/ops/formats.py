"""Format times, counts, reports and JSON for the console and the CLI."""

import re
from collections.abc import Sequence
from contextlib import suppress
from datetime import datetime
from itertools import accumulate
from typing import Final

import msgspec

from fogactors.features.limits.store import WAITS
from fogactors.payloads.references import describe
from fogactors.util.text import MAX_JSON_DEPTH, printable_json
from fogactors.util.units import UNITS_S, format_size, local_zone, span
from fogactors.wire.calls import BAD_VALUE
from fogactors.wire.monitoring import DeviceUsage, LimitBacklog, SiteTransfer, StoreMemory, UplinkReport
from fogactors.wire.releases import release_name

MIN_LISTED_BYTES: Final = 1 << 16
"""The size below which a kind of data is omitted from the description of the store's memory."""


def unix(at: datetime | float) -> float:
    """Convert a datetime to a Unix timestamp. A number is returned unchanged."""
    if isinstance(at, datetime):
        return at.timestamp()
    return at


def clock(at: datetime | float) -> str:
    """Format a date and time in `local_zone`."""
    try:
        return f"{datetime.fromtimestamp(unix(at), local_zone.get()):%Y-%m-%d %H:%M:%S}"
    except ValueError, OverflowError, OSError:  # Messages from other clients can contain any timestamp.
        return "out of range"


def limit_text(backlog: LimitBacklog) -> str:
    """Describe the limit that tasks are waiting for, such as `3 at once, 20/min`."""
    if backlog.task == WAITS:
        return "none; resumed tasks that need a worker"
    parts: list[str] = []
    if backlog.at_once:
        parts.append(f"{backlog.at_once} at once")
    if backlog.interval_s:
        parts.append(_rate_text(backlog.interval_s))
    if backlog.is_fair and parts:
        parts[-1] += " shared"
    if backlog.debounce_s:
        parts.append(f"debounce {span(backlog.debounce_s)}")
    elif backlog.keep_latest:
        parts.append(f"latest {backlog.keep_latest}")
    if backlog.paused_s:
        parts.append(f"paused for {span(backlog.paused_s)}")
    return ", ".join(parts) or "turns only"


def _rate_text(interval_s: float) -> str:
    """Format the rate of one task per `interval_s`, using the shortest unit that fits at least one task."""
    unit = next((unit for unit in ("s", "min", "h") if UNITS_S[unit] >= interval_s), "d")
    return f"{round(UNITS_S[unit] / interval_s, 3):g}/{unit}"


def described(text: str) -> str:
    """Replace the references to payloads in JSON with their names and sizes."""
    return describe(text.encode(errors="replace")).decode()


def indented(text: str) -> str:
    """Pretty-print JSON. Invalid or too deeply nested JSON is returned unchanged."""
    brackets = re.findall(r"[][{}]", re.sub(r'"(?:[^"\\]|\\.)*+"?', "", text))
    depths = accumulate(1 if bracket in "[{" else -1 for bracket in brackets)
    if max(depths, default=0) <= MAX_JSON_DEPTH:
        with suppress(*BAD_VALUE):
            return printable_json(msgspec.json.format(text))
    return text


def backlog_text(uplink: UplinkReport) -> str:
    """Describe the backlog of an uplink, such as `1,200 messages, 3.5 MiB, oldest 12 min`."""
    if not uplink.messages:
        return "empty"
    return f"{count_of(uplink.messages, 'message')}, {format_size(uplink.size)}, oldest {span(uplink.age_s)}"


def release_text(uplink: UplinkReport | None) -> str:
    """Return the release that a site runs and the stage of any update, or "" if it does not accept releases."""
    if uplink is None or uplink.release is None:
        return ""
    name = release_name(uplink.release.current)
    return name if uplink.release.stage == "done" else f"{name} (update {uplink.release.stage})"


def transfer_text(transfer: SiteTransfer) -> str:
    """Describe the progress of a transfer over an uplink."""
    percent = min(100, 100 * transfer.done // max(1, transfer.size))
    return f"{transfer.direction}ing {transfer.name or 'a large value'}, {percent}% of {format_size(transfer.size)}"


def offloaded_text(uplink: UplinkReport | None) -> str:
    """Format the percentage of offloaded tasks, such as `35% of 1,200`. Return "" if no task was eligible."""
    if uplink is None:
        return ""
    total = uplink.offloaded + uplink.kept
    if not total:
        return ""
    return f"{uplink.offloaded / total:.0%} of {total:,}"


def memory_text(memory: StoreMemory) -> str:
    """List the kinds of data in the store, largest first."""
    kinds = sorted(((size, kind) for kind, size in memory.kinds.items() if size >= MIN_LISTED_BYTES), reverse=True)
    parts = [f"{kind.replace('_', ' ')} {format_size(size)}" for size, kind in kinds]
    other = memory.used - sum(memory.kinds.values())
    if parts and other >= MIN_LISTED_BYTES:
        parts.append(f"other {format_size(other)}")

    text = f"{format_size(memory.used)} of {format_size(memory.limit)}"
    if parts:
        text += f": {', '.join(parts)}"
    if other < -memory.used / 4:  # This is more than the error of the estimates.
        text += " (partly on disk)"
    if memory.retention_s is not None:
        text += f"; some results are kept for only {memory.retention_s:.0f} s"
    return text


def count_of(number: int, noun: str) -> str:
    """Format a count with a singular or plural noun, such as `1 task` or `1,200 tasks`."""
    if number == 1:
        return f"{number:,} {noun}"
    return f"{number:,} {noun}s"


def is_or_are(number: int) -> str:
    """Return the verb that agrees with a count."""
    return "is" if number == 1 else "are"


def devices_text(devices: Sequence[DeviceUsage]) -> str:
    """Return the reserved and the total units of each kind, such as `gpu 0.5/2`."""
    shares: dict[str, list[float]] = {}
    for device in devices:
        shares.setdefault(device.kind, []).append(device.reserved)
    return ", ".join(f"{kind} {round(sum(each), 2):g}/{len(each)}" for kind, each in sorted(shares.items()))
