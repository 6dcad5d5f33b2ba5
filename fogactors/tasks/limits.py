"""The limit of a task as data: `at_once`, `rate` and `per`. `executor/limiter.py` enforces it."""

from __future__ import annotations

import re
from collections.abc import Collection, Mapping
from typing import Any, Final, cast

from msgspec import Struct

from fogactors.calls import fingerprint

LEASE_S: Final = 15.0
"""How long the permit of a crashed worker stays taken by default."""

_UNITS_S: Final = {"s": 1, "m": 60, "min": 60, "h": 3600, "d": 86_400}
_RATE: Final = re.compile(rf"(\d{{1,9}}(?:\.\d{{1,3}})?)/([1-9]\d{{0,3}})?({'|'.join(_UNITS_S)})")


class Limit(Struct, frozen=True):
    """The limit of one task, across all workers.

    Attributes:
        at_once: how many attempts may run at the same time; 0: any number.
        interval_s: seconds between two starts; 0: any rate.
        per: a parameter and the fields within it. Each value there has a limit of its own.
    """

    at_once: int
    interval_s: float
    per: tuple[str, ...]

    @classmethod
    def parse(cls, at_once: object, rate: object, per: object, parameters: Collection[str]) -> Limit | None:
        """Return the limit that the options of `@task` describe, if any. Raises `ValueError`."""
        if at_once is None and rate is None:
            if per is not None:
                raise ValueError("per needs a limit to apply; add at_once=1 or rate='10/s'")
            return None
        if at_once is not None and (type(at_once) is not int or at_once < 1):
            raise ValueError(f"at_once must be a whole number of at least 1, not {at_once!r}")
        path = () if per is None else tuple(str(per).split("."))
        if path and (path[0] not in parameters or not all(path)):
            known = ", ".join(parameters) or "it has none"
            raise ValueError(f"per must name a parameter ({known}) or a field of one, as in 'a.b', not {per!r}")
        return cls(at_once or 0, 0.0 if rate is None else _interval_s(rate), path)

    def key(self, arguments: Mapping[str, Any]) -> str:
        """Return a hash of the value that `per` names, so that no argument gets into the store. Raises `ValueError`."""
        value: Any = arguments
        for name in self.per:
            try:
                value = cast("Any", value[name]) if isinstance(value, Mapping) else getattr(value, name)
            except (KeyError, AttributeError):
                raise ValueError(f"the argument has no field {name!r}") from None
        return fingerprint(value)


def _interval_s(rate: object) -> float:
    found = _RATE.fullmatch(str(rate))
    if found is None or not float(found[1]):
        raise ValueError(f"rate must be a number above 0 per s, min, h or d, as in '10/s' or '300/15min', not {rate!r}")
    return int(found[2] or 1) * _UNITS_S[found[3]] / float(found[1])
