"""Reserve the devices of a machine.

A reservation locks a range of bytes in a file that stands for the unit. All workers and processes on the machine use
the same file, and the operating system releases the locks of a process that dies.
"""

import math
import os
import tempfile
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import cache
from itertools import combinations, product
from pathlib import Path
from typing import Final
lazy import fcntl

from fogactors.errors import ConfigError
from fogactors.tasks.define.devices import GPU, MAX_KINDS, SLICES, Device, Needs, needs_label

_SHARED_MEMORY: Final = Path("/dev/shm")  # noqa: S108 - unlike /tmp, systemd does not give each service its own


class Unit:
    """The reserved slices of one device, in a system that has only one process."""

    def __init__(self) -> None:
        self.held: set[range] = set()

    @property
    def used(self) -> int:
        """The number of slices that this process holds."""
        return sum(map(len, self.held))

    def take(self, size: int) -> range | None:
        """Reserve consecutive slices, or return `None` if too few are free."""
        for start in range(0, SLICES - size + 1, size):
            is_free = all(start + size <= other.start or other.stop <= start for other in self.held)
            slices = range(start, start + size)
            if is_free and self._lock(slices):
                self.held.add(slices)
                return slices
        return None

    def give_back(self, slices: range) -> None:
        self.held.remove(slices)

    def _lock(self, slices: range) -> bool:
        return True


class MachineUnit(Unit):
    """A unit that other processes may also use. Its file stays open, because closing it would release every lock."""

    def __init__(self, kind: str, name: str) -> None:
        super().__init__()
        folder = _SHARED_MEMORY if _SHARED_MEMORY.is_dir() else Path(tempfile.gettempdir())
        path = folder / f"fogactors-device-{kind}-{name}.lock"
        try:
            with suppress(FileExistsError):
                path.touch(exist_ok=False)
                path.chmod(0o666)  # Workers may run as different users.
            self._file = os.open(path, os.O_RDWR | os.O_NOFOLLOW)
        except OSError as error:
            raise ConfigError(f"cannot open the lock file of {kind} {name}: {error}") from error

    def give_back(self, slices: range) -> None:
        super().give_back(slices)
        fcntl.lockf(self._file, fcntl.LOCK_UN, len(slices), slices.start)

    def _lock(self, slices: range) -> bool:
        try:
            fcntl.lockf(self._file, fcntl.LOCK_EX | fcntl.LOCK_NB, len(slices), slices.start)
        except BlockingIOError, PermissionError:
            return False
        return True


machine_unit: Final = cache(MachineUnit)
"""Return the process's only object for a unit. The locks of one process do not exclude each other."""


@dataclass(slots=True, eq=False)
class Reservation:
    """The slices that a task holds."""

    parts: dict[Device, tuple[Unit, range]]

    def release(self) -> None:
        """Release the slices. This is safe to repeat."""
        while self.parts:
            _, (unit, slices) = self.parts.popitem()
            unit.give_back(slices)


class Devices:
    """The devices that a worker provides.

    Args:
        provided: The names of the units of each kind.
        open_unit: Returns the object that tracks a unit, given its kind and name. By default, it is shared with
            the other processes of the machine.
        is_simulated: Whether to invent the units that a task needs if there are none, as the test kit does.
    """

    def __init__(
        self,
        provided: Mapping[str, Sequence[str]] = frozendict(),
        open_unit: Callable[[str, str], Unit] | None = None,
        *,
        is_simulated: bool = False,
    ) -> None:
        self._kinds = {kind: _devices_of(kind, names) for kind, names in sorted(provided.items()) if names}
        self._is_simulated = is_simulated
        open_unit = open_unit or machine_unit
        self._units = {device: open_unit(device.kind, device.name) for each in self._kinds.values() for device in each}

    @property
    def labels(self) -> list[str]:
        """The labels of all tasks for which there are enough units."""
        return labels_for({kind: len(devices) for kind, devices in self._kinds.items()})

    def usage(self) -> dict[Device, float]:
        """Return the share of each device that this process holds."""
        return {device: unit.used / SLICES for device, unit in self._units.items()}

    def candidates(self, kind: str, units: float) -> list[Device]:
        """Return the devices that a task may receive, or an empty list if there are too few."""
        devices = self._kinds.get(kind, [])
        if len(devices) >= units:
            return devices
        if self._is_simulated and not devices:
            return [Device(kind, str(index), index) for index in range(math.ceil(units))]
        return []

    def slots(self, needs: Needs) -> int:
        """Return how many tasks with these needs can run at once."""
        counts = ((len(self.candidates(kind, units)), units) for kind, units in needs)
        return min(count // math.ceil(units) * (SLICES // _slices(units)) for count, units in counts)

    def free_slots(self, needs: Needs) -> int:
        """Return how many more such tasks could start if no other process used the devices."""
        return min(
            sum((SLICES - self._unit(device).used) // _slices(units) for device in self.candidates(kind, units))
            // math.ceil(units)
            for kind, units in needs
        )

    def reserve(self, needs: Needs) -> Reservation | None:
        """Reserve the least busy devices that meet a task's needs, or return `None` if too few are free."""
        reservation = Reservation({})
        for kind, units in needs:
            wanted = len(reservation.parts) + math.ceil(units)
            for device in sorted(self.candidates(kind, units), key=lambda device: self._unit(device).used):
                unit = self._unit(device)
                if len(reservation.parts) < wanted and (slices := unit.take(_slices(units))):
                    reservation.parts[device] = (unit, slices)
            if len(reservation.parts) < wanted:
                reservation.release()
                return None
        return reservation

    def _unit(self, device: Device) -> Unit:
        if device not in self._units:
            self._units[device] = Unit()
        return self._units[device]


def labels_for(counts: Mapping[str, int]) -> list[str]:
    """Return the labels of the tasks that fit a worker, given its number of units of each kind."""
    labels: list[str] = []
    for size in range(1, MAX_KINDS + 1):
        for kinds in combinations(sorted(counts), size):
            for units in product(*(range(1, counts[kind] + 1) for kind in kinds)):
                labels.append(needs_label(zip(kinds, units, strict=True)))
    return labels


def _slices(units: float) -> int:
    """Return the number of slices that a task holds on each of its units."""
    return math.ceil(round(min(1, units) * SLICES, 6))


def _devices_of(kind: str, names: Iterable[str]) -> list[Device]:
    visible = os.environ.get("CUDA_VISIBLE_DEVICES", "").replace(" ", "").split(",")
    devices: list[Device] = []
    for index, name in enumerate(names):
        if kind == GPU and name in visible:
            devices.append(Device(kind, name, visible.index(name)))
        else:
            devices.append(Device(kind, name, int(name) if name.isdecimal() else index))
    return devices
