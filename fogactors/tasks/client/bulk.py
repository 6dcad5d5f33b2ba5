"""Submit many tasks or flows concurrently."""

from collections.abc import Awaitable, Callable, Iterable, Sequence
from typing import Final

import anyio

from fogactors.errors import PartiallySubmitted
from fogactors.tasks.define.handle import Handle

MAX_IN_FLIGHT: Final = 200
"""The maximum number of unconfirmed submissions that `submit_many` can have in flight at one time."""


async def submit_all[W, R](
    submit: Callable[[W], Awaitable[Handle[R]]],
    work: Iterable[W],
    earlier: Sequence[Handle[R]] = (),
    in_flight: int = MAX_IN_FLIGHT,
) -> list[Handle[R]]:
    """Submit each item, and return the handles in order, after the `earlier` ones. Raises `PartiallySubmitted`."""
    handles: dict[int, Handle[R]] = {}
    errors: list[Exception] = []
    numbered = enumerate(work)

    async def submit_next() -> None:
        """Submit items one at a time. Many of these senders run concurrently, and share the iterator."""
        try:
            while not errors:
                item = next(numbered, None)
                if item is None:
                    return
                number, each = item
                if number + 1 < in_flight:  # Add senders gradually, so that a small batch stays cheap.
                    group.start_soon(submit_next)
                handles[number] = await submit(each)
        except Exception as error:
            errors.append(error)

    async with anyio.create_task_group() as group:
        group.start_soon(submit_next)

    submitted = [*earlier, *(handles[number] for number in sorted(handles))]
    if errors:
        text = f"{len(submitted)} tasks were submitted before an error occurred: {errors[0]}"
        gaps = [len(earlier) + number for number in range(max(handles, default=0)) if number not in handles]
        if gaps:
            text += f"; the items at the indexes {gaps} were not submitted, although later ones were"
        raise PartiallySubmitted(text, submitted) from errors[0]
    return submitted
