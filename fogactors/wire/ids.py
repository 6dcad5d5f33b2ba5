"""The IDs of tasks and flows.

Anyone who knows an ID can read the task's result, so IDs must be unguessable. A generated ID is a version 8 UUID
(RFC 9562) with 66 random bits. Its other bits make results cheap to announce and to remember:

    cccccc bb-bbbb-8 nn r-vrrr-rrrrrrrrrrrr

`c` is the channel on which the submitter is notified. `b` and `n` are a counter with a random start, so that 256
consecutive IDs share a chunk in `fogactors.store.finished`. `r` is random, and `v` includes two random bits.

The ID of a flow is such a UUID with a suffix, and the ID of a step is its flow's ID with a further suffix. Applications
and third-party clients can also choose *custom* IDs.
"""

from __future__ import annotations

import re
from itertools import count
from typing import Final
from zlib import crc32

from fogactors.entropy import random_hex
from fogactors.errors import TaskDefinitionError

CUSTOM_CHANNEL: Final = "custom"
"""The channel for all IDs that a submitter did not generate."""
UUID_LENGTH: Final = 36
GENERATED: Final = r"[0-9a-f]{8}-[0-9a-f]{4}-8[0-9a-f]{3}-[0-9a-f]{4}-[0-9a-f]{12}"
"""The regular expression for a generated UUID."""

_GENERATED: Final = re.compile(GENERATED)
_CUSTOM: Final = re.compile(r"[A-Za-z0-9][A-Za-z0-9_.:-]{0,199}")
_RESERVED: Final = re.compile(r"\.flow|\.django\Z|\A[0-9a-f]{8}-[0-9a-f]{4}-8")
_VARIANTS: Final = dict(zip("0123456789abcdef", "89ab" * 4, strict=True))


class TaskIds:
    """A generator of task IDs.

    Attributes:
        channel: The channel that all of these IDs share.
    """

    def __init__(self) -> None:
        self.channel = random_hex(3)
        self._numbers = count(int(random_hex(3), 16) << 8)

    def new(self) -> str:
        """Return a new ID."""
        n, r = f"{next(self._numbers) & 0xFFFFFFFF:08x}", random_hex(9)
        return f"{self.channel}{n[:2]}-{n[2:6]}-8{n[6:]}{r[0]}-{_VARIANTS[r[1]]}{r[2:5]}-{r[5:17]}"


def is_generated(task_id: str) -> bool:
    """Return whether an ID starts with a UUID from `TaskIds`."""
    return _GENERATED.match(task_id) is not None


def is_custom(task_id: str) -> bool:
    """Return whether an application may choose this ID."""
    return bool(_CUSTOM.fullmatch(task_id)) and not _RESERVED.search(task_id)


def check_custom(task_id: object) -> None:
    """Raise `TaskDefinitionError` unless an application may choose this ID."""
    if not (isinstance(task_id, str) and _CUSTOM.fullmatch(task_id)):
        raise TaskDefinitionError(
            "id must be a string of 1 to 200 letters, digits and _ . : - that starts with a letter or a digit, "
            f"not {task_id!r:.60}"
        )
    if not is_custom(task_id):
        raise TaskDefinitionError(
            f"id {task_id!r} has a reserved form: it contains .flow, ends with .django or starts with a version 8 UUID"
        )


def notification_of(task_id: str) -> tuple[str, str]:
    """Return the channel on which a task's result is announced, and the token that is published there.

    Any submitter can subscribe to a channel, so the token does not reveal the ID. Several IDs may share a token.
    """
    if is_generated(task_id):
        return task_id[:6], task_id[6:17] + task_id[UUID_LENGTH:]
    return CUSTOM_CHANNEL, f"{crc32(task_id.encode(errors='replace')):x}"
