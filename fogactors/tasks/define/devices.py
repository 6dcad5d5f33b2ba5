"""Devices: countable units, such as GPUs, that a worker provides and a task needs."""

import math
import re
from collections import Counter
from collections.abc import Iterable, Mapping
from contextvars import ContextVar
from typing import Any, Final, cast

from msgspec import Struct

from fogactors.errors import TaskDefinitionError
lazy from fogactors.wire.monitoring import DeviceUsage

GPU: Final = "gpu"
KIND: Final = re.compile(r"[a-z][a-z0-9_]{0,19}")
UNIT: Final = re.compile(r"\w[\w.:-]{0,99}", re.ASCII)
MAX_KINDS: Final = 2
"""The maximum number of kinds that one task can need, which keeps the name of its label short enough."""
MAX_UNITS: Final = 64
"""The maximum number of units of one kind that a worker can provide."""
SLICES: Final = 3600
"""The number of parts into which a unit is divided. It is a multiple of the usual denominators."""
MIN_SHARE: Final = 0.01
_NEEDS_LABEL: Final = re.compile(rf"needs(-{KIND.pattern}-[1-9][0-9]?){{1,{MAX_KINDS}}}")

type Needs = tuple[tuple[str, float], ...]
"""The number of units of each kind that a task needs, sorted by kind. A number below 1 is a share of one unit."""


class Device(Struct, frozen=True, array_like=True):
    """One unit that a worker provides.

    Attributes:
        kind: The kind of device, such as `gpu`.
        name: The name of the unit on its machine, such as `0`.
        index: The number by which this process addresses the unit. For a GPU, use it as in `f"cuda:{device.index}"`.
    """

    kind: str
    name: str
    index: int


held_devices: Final[ContextVar[tuple[Device, ...]]] = ContextVar("fogactors devices", default=())


def current_devices() -> tuple[Device, ...]:
    """Return the devices that the running task holds.

    Returns:
        The devices, sorted by kind. There are none outside a task, or if the task has no `needs` option.
    """
    return held_devices.get()


def parse_needs(option: object) -> Needs:
    """Validate the `needs` option. Raises `TaskDefinitionError`."""
    if option is None:
        return ()
    if not isinstance(option, Mapping) or len(cast("Any", option)) > MAX_KINDS:
        raise TaskDefinitionError(f"needs must map one or two kinds to numbers, like {{'gpu': 1}}, not {option!r}")
    needs = cast("Mapping[Any, Any]", option)
    for kind, units in needs.items():
        if not isinstance(kind, str) or not KIND.fullmatch(kind):
            raise TaskDefinitionError(f"needs: a kind must be up to 20 lowercase letters, digits or _, not {kind!r}")
        if type(units) not in (int, float) or not MIN_SHARE <= units <= MAX_UNITS or (units > 1 and units % 1):
            raise TaskDefinitionError(
                f"needs: {kind} must be a whole number up to {MAX_UNITS}, or a share from {MIN_SHARE} to 1, "
                f"not {units!r}"
            )
    return tuple(sorted(needs.items()))


def parse_provided(entries: Iterable[str]) -> dict[str, tuple[str, ...]]:
    """Convert entries such as `gpu=0,1` to the names of each kind's units. Raises `ValueError`."""
    provided: dict[str, dict[str, None]] = {}
    kind = ""
    for part in filter(None, (part.strip() for entry in entries for part in entry.split(","))):
        name = part
        if "=" in part:
            kind, _, name = map(str.strip, part.partition("="))
        if not KIND.fullmatch(kind) or (name and not UNIT.fullmatch(name)):
            raise ValueError(f"provides must list a kind and the names of its units, such as gpu=0,1, not {part!r}")
        units = provided.setdefault(kind, {})
        units |= dict.fromkeys(filter(None, [name]))
        if len(units) > MAX_UNITS:
            raise ValueError(f"provides lists more than {MAX_UNITS} units of {kind}")
    return {kind: tuple(units) for kind, units in provided.items()}


def needs_label(needs: Iterable[tuple[str, float]]) -> str:
    """Return the label of the workers that have enough units for a task, such as `needs-gpu-2`."""
    return "needs-" + "-".join(f"{kind}-{math.ceil(units)}" for kind, units in needs)


def needs_in(label: str) -> Needs:
    """Return the whole units that a `needs_label` stands for, or an empty tuple for any other label."""
    if not _NEEDS_LABEL.fullmatch(label):
        return ()
    words = label.split("-")
    return tuple(zip(words[1::2], map(int, words[2::2]), strict=True))


def implies_label(devices: Iterable[DeviceUsage], label: str) -> bool:
    """Return whether `label` is a `needs_label` for which a worker has enough devices."""
    needs = needs_in(label)
    counts = Counter(device.kind for device in devices)
    return bool(needs) and all(counts[kind] >= units for kind, units in needs)


def needs_text(needs: Needs) -> str:
    return " and ".join(f"{units:g} {kind}" for kind, units in needs)
