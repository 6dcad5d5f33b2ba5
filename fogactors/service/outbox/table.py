"""The rows of an outbox, and the queries that a publisher requires. All times are Unix times in seconds."""

from collections.abc import Callable
from typing import Final, NamedTuple, Protocol

from msgspec import Struct

from fogactors.features.flows.relayed import FlowOutline
from fogactors.util.entropy import random_hex
from fogactors.util.forks import Process, current_process
from fogactors.wire.messages import TaskMessage

TABLE_NAME: Final = "fogactors_outbox"
"""The name of an outbox's table."""
CENTRAL_SUFFIX: Final = "z"
"""The last character of the ID of a row that no edge site may publish, even if it can reach the database.

A site's gateway changes the ID of a task, so the handle of the row's writer would never receive the result.
"""

_prefixes: Final[dict[Process, str]] = {}


def new_row_id(*, is_central: bool = False) -> str:
    """Return a random primary key of 32 characters, which starts with `own_prefix()`."""
    row_id = own_prefix() + random_hex(10)
    return row_id[:-1] + CENTRAL_SUFFIX if is_central else row_id


def own_prefix() -> str:
    """Return the prefix that identifies the rows of this process."""
    return _prefixes.setdefault(current_process(), random_hex(6))  # This is atomic, unlike `functools.cache`.


class SavedTask(Struct, frozen=True, tag="task"):
    """The body of a row that submits a task."""

    task: TaskMessage


class SavedFlow(Struct, frozen=True, tag="flow"):
    """The body of a row that submits a flow."""

    outline: FlowOutline
    correlation_id: str | None = None


SavedWork = SavedTask | SavedFlow


class RowLease(NamedTuple):
    """A request for the exclusive right to publish up to `limit` rows until the time `until`.

    A row is available unless its `due` is between `now` and `horizon`. No publisher postpones a row beyond the horizon,
    so a later time shows that the clock has been set back. Only rows whose ID starts with `prefix` are leased,
    except those whose ID ends with a nonempty `excluded_suffix`.
    """

    token: str
    now: float
    until: float
    horizon: float
    limit: int
    prefix: str = ""
    excluded_suffix: str = ""


class LeasedRow(NamedTuple):
    """A row that is being published. `attempts` includes the current attempt."""

    id: str
    body: bytes
    attempts: int


class Queries(Protocol):
    """The blocking queries on the rows of one service."""

    def lease(self, lease: RowLease) -> list[LeasedRow]:
        """Lease the available rows that are due first, skip any locked rows, and count an attempt for each."""
        ...

    def delete(self, row_ids: list[str]) -> None:
        """Delete rows that have been published."""
        ...

    def postpone(self, row_id: str, due: float, error: str) -> None:
        """Record why a row was not published, and when to retry it."""
        ...

    def count_stalled(self, attempts: int, now: float, age_s: float) -> int:
        """Count the rows that have had at least `attempts` attempts, or were not created within `age_s` of `now`."""
        ...


class RunQueries(Protocol):
    """A function that runs queries on a separate database connection and commits them, without blocking the loop."""

    async def __call__[T](self, function: Callable[[Queries], T], /) -> T: ...
