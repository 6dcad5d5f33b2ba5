"""The options that limit a task. `fogactors.features.limits` enforces them."""

import re
from collections.abc import Collection, Mapping
from enum import Enum
from typing import Any, Final, NamedTuple, cast
from uuid import UUID

from msgspec import Struct
from msgspec.structs import replace

from fogactors.errors import TaskDefinitionError
from fogactors.tasks.define.options import is_number
from fogactors.tasks.define.retry import MAX_DELAY_S
from fogactors.util.durations import Duration, to_seconds
from fogactors.util.units import UNITS_S
from fogactors.wire.calls import fingerprint

LEASE_S: Final = 15.0
"""The default time until a permit expires unless it is renewed, in seconds."""
MAX_LABEL: Final = 40
"""The maximum number of characters of a key's value that reports show."""

_RATE: Final = re.compile(rf"(\d{{1,9}}(?:\.\d{{1,3}})?)/([1-9]\d{{0,3}})?({'|'.join(UNITS_S)})")
_OWN_OPTIONS: Final = ("at_once", "rate", "keep_latest", "debounce_s", "debounce_max_s")
"""The options that cannot be combined with a `SharedLimit`."""
_NAME: Final = re.compile(r"[\w.:-]{1,100}")


class SharedLimit:
    """A concurrency or rate limit that several tasks of a service share, such as the quota of an API.

    Pass it as the `limit` option of each task. If the tasks also specify `per` or `fair`, equal values share a key.

    Args:
        name: The name that identifies the limit in reports and across deploys.
        at_once: The maximum number of concurrent attempts across all workers.
        rate: The maximum rate at which attempts start across all workers, such as `10/s` or `300/15min`.

    Raises:
        TaskDefinitionError: An argument is invalid, or neither `at_once` nor `rate` is specified.
    """

    def __init__(self, name: str, *, at_once: int | None = None, rate: str | None = None) -> None:
        try:
            if not _NAME.fullmatch(str(name)):
                raise ValueError("the name must be 1 to 100 letters, digits, or the characters _ . : -")
            if at_once is None and rate is None:
                raise ValueError("specify at_once or rate, such as at_once=3 or rate='10/s'")
            self.limit = Limit(str(name), parse_count("at_once", at_once), parse_rate(rate), is_shared=True)
        except ValueError as error:
            raise TaskDefinitionError(f"SharedLimit {name!r}: {error}") from None


class LimitKey(NamedTuple):
    """The value of a task's `per` argument, as a hash and as text for reports. Both are empty without `per`."""

    hash: str = ""
    label: str = ""


class Limit(Struct, frozen=True):
    """The limit of one task, across all workers. A count or an interval of 0 means no limit.

    Attributes:
        name: The oldest name of the task, or the name of its `SharedLimit`.
        at_once: The maximum number of concurrent attempts.
        interval_s: The minimum number of seconds between the starts of consecutive attempts.
        keep_latest: The maximum number of waiting tasks.
        per: The path to a parameter or to one of its fields. Each distinct value is a key.
        is_fair: Whether the keys share `at_once` and the rate, instead of being limited separately.
        debounce_s: The time for which no task must have been added to a key before its task starts.
        debounce_max_s: The maximum time for which `debounce_s` can delay a key.
    """

    name: str
    at_once: int = 0
    interval_s: float = 0.0
    keep_latest: int = 0
    per: str = ""
    is_shared: bool = False
    is_fair: bool = False
    debounce_s: float = 0.0
    debounce_max_s: float = 0.0

    @classmethod
    def parse(cls, name: str, options: Mapping[str, Any], parameters: Collection[str]) -> Limit | None:
        """Build a limit from a task's options, or return `None` if they specify no limit. Raises `ValueError`."""
        is_fair = options.get("fair") is not None
        if is_fair and options.get("per") is not None:
            raise ValueError("specify either per, to limit each key separately, or fair, to share one limit among them")
        per = _field_path("fair" if is_fair else "per", options, parameters)
        own = [option for option in _OWN_OPTIONS if options.get(option) is not None]
        shared = options.get("limit")
        if shared is not None:
            if not isinstance(shared, SharedLimit):
                raise ValueError(
                    f"limit must be a SharedLimit, such as SharedLimit('api', rate='10/s'), not {shared!r}"
                )
            if own:
                raise ValueError(f"limit cannot be combined with {own[0]}, because a task can have only one limit")
            return replace(shared.limit, per=per, is_fair=is_fair)
        if not own and not per:
            return None
        at_once = parse_count("at_once", options.get("at_once"))
        keep_latest = parse_count("keep_latest", options.get("keep_latest"))
        limit = cls(name, at_once, parse_rate(options.get("rate")), keep_latest, per, is_fair=is_fair)
        return limit._debounced(options.get("debounce_s"), options.get("debounce_max_s"))

    def _debounced(self, quiet: Duration | None, longest: Duration | None) -> Limit:
        """Return this limit with the options `debounce_s` and `debounce_max_s`. Raises `ValueError`."""
        if quiet is None:
            if longest is not None:
                raise ValueError("debounce_max_s requires debounce_s")
            return self
        if self.keep_latest > 1:
            raise ValueError("debounce_s keeps only the newest task, so it cannot be combined with keep_latest")
        quiet_s = _seconds("debounce_s", quiet)
        longest_s = 0.0 if longest is None else _seconds("debounce_max_s", longest)
        if 0 < longest_s < quiet_s:
            raise ValueError(f"debounce_max_s must be at least debounce_s ({quiet_s:g}), not {longest_s:g}")
        return replace(self, keep_latest=1, debounce_s=quiet_s, debounce_max_s=longest_s)

    @property
    def key_option(self) -> str:
        """The name of the option that has specified `per`."""
        return "fair" if self.is_fair else "per"

    def conflicts_with(self, other: Limit) -> bool:
        """Return whether two limits have the same name, but different rules."""
        if self.name != other.name:
            return False
        mixes_keys = bool(self.per and other.per) and self.is_fair != other.is_fair
        return mixes_keys or replace(self, per=other.per, is_fair=other.is_fair) != other

    def key(self, arguments: Mapping[str, Any]) -> LimitKey:
        """Return the key of a call. Raises `ValueError` if the field that `per` refers to is missing."""
        value: Any = arguments
        for name in self.per.split("."):
            try:
                if isinstance(value, Mapping):
                    value = cast("Any", value[name])
                else:
                    value = getattr(value, name)
            except KeyError, AttributeError:
                raise ValueError(f"the argument has no field {name!r}") from None
        return LimitKey(fingerprint(value), f"{self.per}={label_of(value)}")


def label_of(value: object, length: int = MAX_LABEL) -> str:
    """Return the text that reports show for a key."""
    # The fields of a structured value may include some that `[console] hide` applies to.
    text = str(value) if isinstance(value, str | int | UUID | Enum) else f"#{fingerprint(value)[:8]}"
    return "".join(filter(str.isprintable, text[:length]))


def _seconds(option: str, value: Duration) -> float:
    """Validate a duration. Raises `ValueError`."""
    seconds = to_seconds(value)
    if not (is_number(seconds) and 0 < seconds <= MAX_DELAY_S):
        raise ValueError(f"{option} must be a positive number of seconds, up to a year, not {value!r}")
    return float(seconds)


def parse_count(option: str, value: object) -> int:
    """Validate an optional count, and return 0 in place of `None`. Raises `ValueError`."""
    if value is None:
        return 0
    if type(value) is not int or value < 1:
        raise ValueError(f"{option} must be a whole number of at least 1, not {value!r}")
    return value


def _field_path(option: str, options: Mapping[str, Any], parameters: Collection[str]) -> str:
    """Validate the `per` or `fair` option, and return an empty string in place of `None`. Raises `ValueError`."""
    per = options.get(option)
    if per is None:
        return ""
    path = str(per).split(".")
    if path[0] not in parameters or not all(path):
        names = ", ".join(parameters) or "(none)"
        raise ValueError(
            f"{option} must be a parameter name or a field path such as 'parameter.field', not {per!r}; "
            f"the task's parameters are: {names}"
        )
    return str(per)


def parse_rate(rate: object) -> float:
    """Convert a rate such as `300/15min` to the seconds between two starts, and `None` to 0. Raises `ValueError`."""
    if rate is None:
        return 0.0
    match = _RATE.fullmatch(str(rate))
    if match is None or not float(match[1]):
        raise ValueError(f"rate must be a positive number per s, min, h or d, e.g. '10/s' or '300/15min', not {rate!r}")
    starts, units, unit = match.groups()
    period_s = int(units or 1) * UNITS_S[unit]
    return period_s / float(starts)
