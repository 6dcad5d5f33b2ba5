"""Decide which of a service's work, and therefore which of its resources, a worker is responsible for."""

from typing import Any

from fogactors.errors import NoTierFits
from fogactors.runtime.config.container import capacity_of
from fogactors.runtime.config.settings import Settings
from fogactors.tasks.define.placement import Placement, place
from fogactors.tasks.define.task import TaskDef
from fogactors.tasks.define.tiers import Amount, Tiers
from fogactors.tasks.run.devices import Devices


class Eligibility:
    """The labels, devices and size of a worker.

    Args:
        settings: The worker's settings.
        tier: The tier whose size the worker has, or an empty string for the size of the machine.
    """

    def __init__(self, settings: Settings, tier: str = "") -> None:
        node = settings.node
        self._devices = Devices(node.devices)
        self._labels = (node.name, *node.labels, *self._devices.labels)
        self._is_dedicated = node.dedicated
        self._tiers = Tiers(settings.tiers)
        self._size = capacity_of(settings, tier).size
        served = self._tiers.up_to(tier) if tier else self._tiers.served_by(self._size)
        self._served = [each.name for each in served]

    def accepts(self, on: str | None) -> bool:
        """Return whether the worker runs a handler, a remote function, an actor or a job with this label."""
        return on in self._labels if on else not self._is_dedicated

    def can_run(self, task: TaskDef[..., Any]) -> bool:
        """Return whether the worker runs a task that is submitted with the options in its definition."""
        options = task.settings
        if options.needs and not self._devices.slots(options.needs):
            return False
        try:
            text = place(self._tiers, options.placement, options.cpu, options.memory_mb, is_service=True)
        except NoTierFits:
            return False
        placement = Placement.parse(text)
        fits = self._size.fits(Amount(options.cpu or 0, options.memory_mb or 0))
        return fits and self.accepts(placement.label) and placement.suits(self._served, self._size, self._labels)
