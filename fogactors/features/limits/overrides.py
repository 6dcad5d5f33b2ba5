"""Change a limit at run time: override its rule, or cancel the tasks of one of its keys."""

import re
from contextlib import suppress
from typing import Any, Final

import anyio
from msgspec import Struct, json

from fogactors.errors import StoreFull
from fogactors.features.limits.store import MAX_OVERRIDES
from fogactors.store import Store
from fogactors.store.client import FeatureStore
from fogactors.store.scripts import LuaScript
from fogactors.tasks.define.limit import label_of, parse_count, parse_rate
from fogactors.wire.calls import BAD_VALUE, fingerprint

MAX_WEIGHT: Final = 1000
MAX_KEY_TEXT: Final = 200
"""The number of characters of a key that an override keeps, so that an operator can pass the key back."""
PAGE: Final = 1000
"""The number of waiting tasks that one request examines."""
_INTEGER: Final = re.compile(r"0|-?[1-9][0-9]{0,38}")

_OVERRIDE: Final = LuaScript("limits/override")
_OVERRIDES: Final = LuaScript("limits/overrides")
_CANCEL_KEY: Final = LuaScript("limits/cancel_key")
_CANCELLED_TASKS: Final = LuaScript("limits/cancelled_tasks")


class Override(Struct, frozen=True):
    """The values that were set at run time for a limit, or for one of its keys. The others are `None`.

    Attributes:
        service: The name of the service.
        limit: The name of the task, or of its `SharedLimit`.
        key: The value of the `per` or `fair` argument as text, or `None` for the whole limit.
        rate: The maximum rate of starts, such as `10/s`.
        at_once: The maximum number of concurrent attempts.
        weight: The number of turns that a key gets for each turn of a key without a weight.
    """

    service: str
    limit: str
    key: str | None = None
    rate: str | None = None
    at_once: int | None = None
    weight: int | None = None


class _Stored(Struct, frozen=True):
    label: str
    rate: str | None = None
    at_once: int | None = None
    weight: int | None = None


def _decode(name: str, text: bytes) -> Override:
    service, limit, *hashed = name.split(" ")
    stored = json.decode(text, type=_Stored)
    return Override(service, limit, stored.label if hashed else None, stored.rate, stored.at_once, stored.weight)


def _hashes(key: object) -> list[str]:
    """Return the hashes of a key. A number and its text are the same key, because a command cannot tell them apart."""
    if isinstance(key, int | str) and _INTEGER.fullmatch(str(key)):
        return [fingerprint(str(key)), fingerprint(int(key))]
    try:
        return [fingerprint(key)]
    except BAD_VALUE as error:
        raise ValueError(f"a key must be a value that a task can receive, not {key!r:.60}") from error


class OverrideStore(FeatureStore):
    """The store operations that change limits. All of them raise `StoreError`. A `key` of `None` is the whole limit."""

    def __init__(self, store: Store) -> None:
        super().__init__(store)
        self._clock = store.clock

    async def set(
        self,
        service: str,
        limit: str,
        key: object | None,
        *,
        rate: str | None = None,
        at_once: int | None = None,
        weight: int | None = None,
    ) -> Override:
        """Add the given values to an override, and return it. Raises `ValueError` if a value is invalid."""
        values = {
            "rate": rate,
            "interval": parse_rate(rate),
            "at_once": parse_count("at_once", at_once),
            "weight": parse_count("weight", weight),
        }
        changes = {field: value for field, value in values.items() if value}
        if not changes:
            raise ValueError("specify a rate, an at_once or a weight")
        if weight is not None and weight > MAX_WEIGHT:
            raise ValueError(f"weight must be at most {MAX_WEIGHT}, not {weight}")

        label = "" if key is None else label_of(key, MAX_KEY_TEXT)
        stored = await self._change(service, limit, key, changes | {"label": label})
        if stored == b"full":
            raise StoreFull(f"the store has {MAX_OVERRIDES:,} overrides, which is the maximum; remove some first")
        return _decode(f"{service} {limit}" if key is None else f"{service} {limit} key", stored)

    async def remove(self, service: str, limit: str, key: object | None) -> bool:
        """Remove an override, and end any pause. Return whether there was either."""
        return bool(await self._change(service, limit, key, {}))

    async def _change(self, service: str, limit: str, key: object | None, changes: dict[str, Any]) -> Any:
        hashes = [] if key is None else _hashes(key)
        name = f"{service} {limit}"
        return await _OVERRIDE.run(self.transport, "change a limit", name=name, hashes=hashes, changes=changes)

    async def cancel_key(self, service: str, field: str, value: object) -> list[str]:
        """Cancel the tasks that have been submitted with a key, when they reach their fair queue.

        The key is `value`, in any limit whose `per` or `fair` path ends in `field`. Return the IDs of the key's tasks
        that are already waiting or running. The caller must cancel those.
        """
        hashes = _hashes(value)
        offset = self._clock.offset
        now = self._clock.now() if offset is None else self._clock.now_at(0.0)
        members = [f"{service} {field} {hashed}" for hashed in hashes]
        at = int(now.timestamp() * 1e6) + 1
        names: list[bytes] = await _CANCEL_KEY.run(self.transport, "cancel a key", members=members, at=at)
        await anyio.sleep(0.001 + 2 * self._clock.exact_error_s)  # A later submission must have a later time.

        task_ids: list[str] = []
        for name in sorted(name.decode(errors="replace") for name in names):
            if name.startswith(f"{service} "):
                for hashed in hashes:
                    task_ids += await self._cancelled_tasks(f"{name} {hashed}")
        return list(dict.fromkeys(task_ids))

    async def _cancelled_tasks(self, key: str) -> list[str]:
        task_ids: list[str] = []
        after: bytes | None = b""
        while after is not None:
            page, after = await _CANCELLED_TASKS.run(
                self.transport, "list the tasks of a key", key=key, after=after, count=PAGE, durable=False
            )
            task_ids += [task_id.decode() for task_id in page]
        return task_ids

    async def list(self, service: str | None = None) -> list[Override]:
        """Return the overrides of a service or of all services, sorted by limit and key. Corrupt ones are skipped."""
        found: dict[Override, None] = {}  # A key may be stored under two hashes.
        cursor = 0
        while True:
            cursor, page = await _OVERRIDES.run(self.transport, "list the overrides", cursor=cursor, durable=False)
            for name, text in zip(page[::2], page[1::2], strict=True):
                with suppress(*BAD_VALUE):
                    found[_decode(name.decode(), text)] = None
            if not int(cursor):
                overrides = [override for override in found if service in (None, override.service)]
                return sorted(overrides, key=lambda override: (override.service, override.limit, override.key or ""))
