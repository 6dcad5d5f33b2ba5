"""The dead letters of a system under test."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, overload

import anyio

from fogactors.bus import MemoryBroker
from fogactors.messages import DeadLetter, Reason
from fogactors.tasks.deadletter import DEAD_LETTER_TYPE
from fogactors.tasks.task import TaskDef
from fogactors.wire import decode
from fogactors.wire.topology import DLQ_STREAM


class DeadLetters(Sequence[DeadLetter]):
    """The stored dead letters, the oldest first. Each access reads them again.

        [letter] = system.dead_letters
        letter = await system.dead_letters.wait_for(task=charge, reason="failed")

    An edited letter appears once, in its latest version. A failed replay is a letter of its own, with the next
    `generation`. Replayed and purged letters remain.
    """

    def __init__(self, broker: MemoryBroker) -> None:
        self._broker = broker

    def __len__(self) -> int:
        return len(self._all())

    @overload
    def __getitem__(self, index: int) -> DeadLetter: ...
    @overload
    def __getitem__(self, index: slice) -> list[DeadLetter]: ...
    def __getitem__(self, index: int | slice) -> DeadLetter | list[DeadLetter]:
        return self._all()[index]

    def __repr__(self) -> str:
        # Printed by failed assertions; without the bodies, because payloads are never logged.
        return f"<dead letters: {', '.join(map(_brief, self._all())) or 'none'}>"

    async def wait_for(
        self,
        *,
        task: TaskDef[..., Any] | str | None = None,
        task_id: str | None = None,
        reason: Reason | None = None,
        count: int = 1,
        timeout: float = 5.0,
    ) -> DeadLetter:
        """Return the `count`-th letter that matches, and wait for it if necessary.

        Args:
            task: the task, or its name.
            task_id: the id of a submitted task.
            reason: why it was given up.
            count: counted from 1.
            timeout: seconds.

        Raises:
            AssertionError: there was none in time; lists the letters there are.
        """
        name = task.name if isinstance(task, TaskDef) else task
        wanted = {"name": name, "task_id": task_id, "reason": reason}
        filters = {key: value for key, value in wanted.items() if value is not None}
        with anyio.move_on_after(timeout):
            while True:
                change = self._broker.next_change()
                matching = [each for each in self if all(getattr(each, key) == filters[key] for key in filters)]
                if len(matching) >= count:
                    return matching[count - 1]
                await change.wait()
        what = ", ".join(f"{key}={value!r}" for key, value in filters.items())
        raise AssertionError(f"no dead letter({what}) x {count} within {timeout:g} s; there are: {self!r}")

    def _all(self) -> list[DeadLetter]:
        dead_letters: dict[tuple[str, int], DeadLetter] = {}
        for message in self._broker.read(DLQ_STREAM):
            if message.type != DEAD_LETTER_TYPE:
                continue  # the fate of a letter
            dead_letter = decode(message.body, DeadLetter, message.content_type)
            known = dead_letters.get((dead_letter.id, dead_letter.generation))
            if known is None or dead_letter.revision > known.revision:
                dead_letters[dead_letter.id, dead_letter.generation] = dead_letter
        return list(dead_letters.values())


def _brief(dead_letter: DeadLetter) -> str:
    error = "" if dead_letter.error is None else f" ({dead_letter.error.type}: {dead_letter.error.message})"
    return f"{dead_letter.name or dead_letter.id} {dead_letter.reason}{error}"
