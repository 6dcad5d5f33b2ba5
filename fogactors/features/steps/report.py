"""Describe a task's steps and waits by their names. Their values are never read, because they may be secret."""

import re
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import replace
from datetime import datetime, timedelta
from typing import Any, Final

from msgspec import json

from fogactors.errors import StoreError
from fogactors.features.steps.store import REJECTION, VALUE, WAIT, StepStore, Wait, field_of
from fogactors.tasks.client.hooks import ResultHooks
from fogactors.wire.calls import BAD_VALUE
from fogactors.wire.ids import FLOW
from fogactors.wire.operations import TaskStatus, TaskStep

REPORTED_STEPS: Final = 100
"""The maximum number of steps and waits in a status."""

_FIELD: Final = re.compile(rf"(?:{WAIT}|{VALUE}) (\d+) (sleep|signal|run) (.*)")
_FINGERPRINT: Final = re.compile(r" #(?:\d+\.)?[0-9a-f]{16}\Z")


class StepReports(ResultHooks):
    """The hooks that report a task's steps, its waits and the work that it runs."""

    async def children(self, task_id: str) -> list[str]:
        children = await StepStore(self.store).children(task_id)
        finished = set(await self.store.finished(list(children))) if children else set[str]()
        return [child for child in children if child not in finished]

    async def complete(self, status: TaskStatus) -> TaskStatus:
        if status.task_id.endswith(FLOW):
            return status
        with suppress(StoreError):  # The status is still useful without the steps.
            fields = await StepStore(self.store).outline(status.task_id)
            if fields:
                return replace(status, steps=await self._steps(status, fields))
        return status

    async def _steps(self, status: TaskStatus, fields: Mapping[str, bytes]) -> tuple[TaskStep, ...]:
        now = (status.is_finished and status.since) or self.now()
        steps = steps_of(fields, now, status.note if status.state == "waiting" else "")[:REPORTED_STEPS]
        # A task stores no value for work that has failed.
        children = [step.child for step in steps if step.child and step.state != "finished"]
        finished = set(await self.store.finished(children)) if children else set[str]()
        for index, step in enumerate(steps):
            if step.child in finished:
                steps[index] = replace(step, state="finished")
            elif step.state == "pending" and status.is_finished:
                steps[index] = replace(step, state="abandoned")
        return tuple(steps)


def steps_of(fields: Mapping[str, bytes], now: datetime, note: str = "") -> list[TaskStep]:
    """Describe the fields of a task's steps: the pending waits, the other waits, and then the steps.

    Pass the `note` of a suspended task. It names the waits that still block the task, unlike one that lost a race.
    """
    rounds: dict[tuple[Any, str], dict[int, Wait]] = {}
    for field, value in fields.items():
        if match := _FIELD.fullmatch(field):
            waits = rounds.setdefault((match[2], match[3]), {})
            if field.startswith(WAIT):
                with suppress(*BAD_VALUE):
                    waits[int(match[1])] = json.decode(value, type=Wait)

    steps = [_describe_wait(fields, kind, name, waits, now) for (kind, name), waits in rounds.items()]
    named = {step.name for step in steps if step.state == "pending" and repr(step.name) in note}
    if named and not note.endswith(" more"):
        for index, step in enumerate(steps):
            if step.state == "pending" and step.name not in named:
                steps[index] = replace(step, state="abandoned")
    steps.sort(key=lambda step: (step.state != "pending", step.since or now, step.name))

    names = sorted(_FINGERPRINT.sub("", field) for field in fields if field and not field.startswith("\t"))
    return steps + [TaskStep(name=name, kind="step", state="finished") for name in names]


def _describe_wait(
    fields: Mapping[str, bytes], kind: Any, name: str, waits: Mapping[int, Wait], now: datetime
) -> TaskStep:
    shown = name if kind == "signal" else _FINGERPRINT.sub("", name)
    if 0 not in waits:
        return TaskStep(name=shown, kind=kind, state="received")
    since = waits[0].since
    until = since + timedelta(seconds=waits[0].seconds) if since and kind != "run" else None

    round_ = 0
    while field_of(REJECTION, round_, kind, name) in fields:
        round_ += 1
    has_elapsed = kind == "sleep" and until is not None and until <= now
    has_failed = kind == "run" and field_of(VALUE, 1, kind, name) in fields
    state = "finished" if has_elapsed or has_failed or field_of(VALUE, round_, kind, name) in fields else "pending"
    return TaskStep(name=shown, kind=kind, state=state, since=since, until=until, child=waits[max(waits)].child or None)
