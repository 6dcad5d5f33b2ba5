"""The options of a task, and their validation."""

import math
from collections.abc import Collection
from datetime import datetime
from typing import (
    Any,
    Final,
    Literal,
    TypedDict,
)

from msgspec import Struct
from msgspec.structs import replace

from fogactors.errors import (
    TaskDefinitionError,
)
from fogactors.tasks.define.devices import Needs, needs_label
from fogactors.tasks.define.placement import Placement, check_label
from fogactors.tasks.define.retry import MAX_DELAY_S, RetryPolicy
from fogactors.util.durations import Duration, to_seconds
from fogactors.wire.ids import check_custom
from fogactors.wire.messages import PRIORITIES, UNSET_LABEL, UNSET_RETRY, UNSET_SIZE
lazy from fogactors.wire.messages import Priority

UniqueUntil = Literal["finished", "started"]
"""The point at which a unique task stops preventing duplicates, regardless of its time window."""

_UNSET_FLAGS: Final = {"retry": UNSET_RETRY, "on": UNSET_LABEL} | dict.fromkeys(
    ("tier", "cpu", "memory_mb"), UNSET_SIZE
)


class CommonOptions(TypedDict, total=False):
    priority: "Priority"
    tier: str | None
    on: str | None
    memory_mb: int | None
    time_limit: Duration | None
    retry: RetryPolicy | int | None
    deadline_s: Duration | None
    discard_expired: bool
    unique: Literal["args"] | None
    unique_s: Duration | None
    unique_until: UniqueUntil | None
    result_ttl: Duration | None
    offload: bool
    repeatable: bool


class SubmitOptions(CommonOptions, total=False):
    """The keyword arguments of `TaskDef.options`."""

    cpu: float | None
    delay_s: Duration | None
    not_before: datetime | None
    id: str | None
    idempotency_key: str | None


class TaskOptions(Struct, frozen=True, kw_only=True):
    """The options used to submit a task. See `TaskDef.options` for a description of each.

    Raises:
        TaskDefinitionError: A value is invalid.
    """

    priority: "Priority" = "normal"
    tier: str | None = None
    on: str | None = None
    needs: Needs = ()
    cpu: float | None = None
    memory_mb: int | None = None
    time_limit: float | None = None
    retry: RetryPolicy = RetryPolicy()
    deadline_s: float | None = None
    discard_expired: bool = False
    delay_s: float | None = None
    not_before: datetime | None = None
    id: str | None = None
    idempotency_key: str | None = None
    unique: Literal["args"] | None = None
    unique_s: float | None = None
    unique_until: UniqueUntil | None = None
    result_ttl: float | None = None
    offload: bool = False
    repeatable: bool = False
    unset: int = UNSET_RETRY | UNSET_LABEL | UNSET_SIZE

    def __post_init__(self) -> None:
        for field in ("discard_expired", "offload", "repeatable"):
            value = getattr(self, field)
            if value not in (True, False, None):
                raise TaskDefinitionError(f"{field} must be True or False, not {value!r}")
        if self.priority not in PRIORITIES:
            raise TaskDefinitionError(f"priority must be one of {', '.join(PRIORITIES)}, not {self.priority!r}")
        if self.on is not None:
            check_label(self.on)
        if self.needs and self.offload:
            raise TaskDefinitionError("a task with needs cannot have offload=True; define a central task instead")
        if self.id is not None:
            check_custom(self.id)
        self._check_requirements()
        self._check_delay()
        self._check_uniqueness()
        self._check_durations()

    def _check_requirements(self) -> None:
        # Check the types before submission. Workers reject a message that has a field of the wrong type, so the
        # submitter would never receive a result.
        for field, types, expected in (
            ("cpu", (int, float), "number of cores"),
            ("memory_mb", (int,), "integer number of MiB"),
            ("time_limit", (int, float), "number of seconds"),
        ):
            amount = getattr(self, field)
            if amount is None:
                continue
            if not (is_number(amount) and isinstance(amount, types) and 0 < amount < math.inf):
                raise TaskDefinitionError(f"{field} must be a positive {expected}, not {amount!r}")

    def _check_delay(self) -> None:
        if self.delay_s is not None and not (is_number(self.delay_s) and 0 <= self.delay_s <= MAX_DELAY_S):
            raise TaskDefinitionError(f"delay_s must be from 0 to {MAX_DELAY_S:.0f} seconds, not {self.delay_s!r}")
        if self.not_before is not None and getattr(self.not_before, "tzinfo", None) is None:
            raise TaskDefinitionError("not_before must be a datetime with a time zone, as in datetime.now(UTC)")
        if self.not_before is not None and self.delay_s is not None:
            raise TaskDefinitionError("not_before and delay_s are mutually exclusive; specify only one of them")

    def _check_uniqueness(self) -> None:
        if self.unique not in (None, "args"):
            raise TaskDefinitionError(f"unique must be 'args' or None, not {self.unique!r}")
        if self.unique_until not in (None, "finished", "started"):
            raise TaskDefinitionError(f"unique_until must be 'finished', 'started' or None, not {self.unique_until!r}")

    def _check_durations(self) -> None:
        # The upper bound prevents overflow when the value is added to a datetime.
        for field in ("deadline_s", "unique_s", "result_ttl"):
            seconds = getattr(self, field)
            if seconds is not None and not (is_number(seconds) and 0 < seconds <= MAX_DELAY_S):
                raise TaskDefinitionError(
                    f"{field} must be above 0 and at most {MAX_DELAY_S:.0f} seconds, not {seconds!r}"
                )

    @property
    def placement(self) -> str | None:
        """The requested tier and label, in the form that `fogactors.tasks.define.placement` describes."""
        label = self.on or (needs_label(self.needs) if self.needs else None)
        if label is None:
            return self.tier
        return str(Placement(self.tier or "", label))

    @property
    def held_until(self) -> str | None:
        """The value for `TaskMessage.unique_until`, which is `None` unless the key is derived from the arguments."""
        if self.unique is None or self.idempotency_key is not None:
            return None
        return self.unique_until or "window"

    def message_fields(self) -> dict[str, Any]:
        """Return the fields of a `TaskMessage` that are the same for every call. `tier` may still be `None`."""
        return {
            "priority": self.priority,
            "tier": self.placement,
            "cpu": self.cpu,
            "memory_mb": self.memory_mb,
            "max_attempts": self.retry.attempts,
            "time_limit": self.time_limit,
            "result_ttl": self.result_ttl,
            "discard_expired": bool(self.discard_expired),
            "offload": bool(self.offload) and self.on is None,
            "repeatable": bool(self.repeatable),
            "unset": self.unset,
        }


def is_number(value: object) -> bool:
    return isinstance(value, (int, float)) and not isinstance(value, bool)


def check_option_names(caller: str, options: Collection[str], allowed: frozenset[str]) -> None:
    if not allowed.issuperset(options):
        unknown = min(set(options) - allowed)
        names = ", ".join(sorted(allowed))
        raise TypeError(f"{caller} got an unexpected keyword argument {unknown!r}; the options are {names}")


def _retry_policy(retry: object) -> RetryPolicy:
    """Convert the `retry` option, which may be a policy, a number of retries or `None`."""
    if isinstance(retry, RetryPolicy):
        return retry
    retries = retry or 0
    if not isinstance(retries, int):
        raise TaskDefinitionError(f"retry must be a number of retries or a RetryPolicy, not {retries!r}")
    return RetryPolicy(attempts=1 + retries)


def with_options(name: str, settings: TaskOptions, /, **options: Any) -> TaskOptions:
    """Return a copy of a task's settings with some options replaced. Raises `TaskDefinitionError`."""
    try:
        if "retry" in options:
            options["retry"] = _retry_policy(options["retry"])
        unset = settings.unset & ~sum({_UNSET_FLAGS.get(option, 0) for option in options})
        changed = replace(settings, unset=unset, **{option: to_seconds(value) for option, value in options.items()})
        if options.get("unique_until") and changed.held_until is None:
            raise TaskDefinitionError("unique_until requires unique='args', and does not apply to an idempotency_key")
        return changed
    except TaskDefinitionError as error:
        raise TaskDefinitionError(f"task {name}: {error}") from None
