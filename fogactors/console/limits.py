"""The page that lists limits and their overrides, and the forms that change them."""

from collections.abc import Sequence
from typing import Final

from fogactors.console.jobs import Action, BulkJob, Subject
from fogactors.console.monitor import Monitor
from fogactors.console.obstacles import Obstacles
from fogactors.console.pages import Query, Values
from fogactors.errors import LimitError
from fogactors.features.limits.manage import LimitClient, announced_limits, limit_id, split_id
from fogactors.features.limits.overrides import OverrideStore


async def limits(monitor: Monitor, _: Query) -> Values:
    known = await announced_limits(monitor.store)
    overrides = await OverrideStore(monitor.store).list()
    return {
        "limits": known,
        "overrides": [(limit_id(override.service, override.limit), override) for override in overrides],
        "fields": sorted({limit_id(limit.service, field) for limit in known for field in limit.fields}),
    }


def _client(monitor: Monitor, service: str) -> LimitClient:
    return LimitClient(monitor.store, service, monitor.tracker.cancel_without_reply)


async def set_override(monitor: Monitor, form: Query) -> None:
    service, name = split_id(form.get("limit", ""))
    rate = form.get("rate", "").strip() or None
    at_once, weight = _number(form, "at_once"), _number(form, "weight")
    await _client(monitor, service).set(name, form.get("key") or None, rate=rate, at_once=at_once, weight=weight)


async def remove_override(monitor: Monitor, form: Query) -> None:
    service, name = split_id(form.get("limit", ""))
    key = form.get("key", "" if form.get("has_key") else None)
    if not await _client(monitor, service).remove(name, key):
        raise LimitError("no such override; if the list shows only part of a key, enter the whole key in the form")


def _number(form: Query, name: str) -> int | None:
    text = form.get(name, "").strip()
    try:
        return int(text) if text else None
    except ValueError:
        raise LimitError(f"{name} must be a whole number, not {text!r:.40}") from None


async def selected_key(monitor: Monitor, form: Query) -> str:
    """Check the key in the cancel form, and return it as `SERVICE/FIELD=VALUE`."""
    service, field = split_id(form.get("field", ""))
    await _client(monitor, service).check_field(field)
    if not form.get("value"):
        raise LimitError(f"enter the {field} whose tasks to cancel")
    return f"{limit_id(service, field)}={form['value']}"


async def _cancel_keys(monitor: Monitor, job: BulkJob, ids: Sequence[str]) -> None:
    for id_ in ids:
        field_id, _, value = id_.partition("=")
        service, field = split_id(field_id)
        count = await _client(monitor, service).cancel(field, value)
        job.done += 1
        job.summary = f"Tasks and flows cancelled: {count:,}."


async def _no_keys(_monitor: Monitor, _query: Query) -> list[str]:
    return []


async def _no_obstacles(_monitor: Monitor, _ids: Sequence[str]) -> Obstacles:
    return {}


CANCEL_KEY: Final = Action(
    "Cancel",
    Subject("key", "/limits", _no_keys),
    "All tasks of this key that are unfinished when you confirm will be cancelled, along with their flows. "
    "A function that is running in a thread cannot be stopped, so it continues.",
    _no_obstacles,
    _cancel_keys,
)
