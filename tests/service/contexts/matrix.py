"""The effect of each operation in each context. To update the docs, run `python -m tests.service.contexts.matrix`."""

import re
from enum import StrEnum
from pathlib import Path

PAGE = Path(__file__).parents[3] / "docs/reference/contexts.md"


class Effect(StrEnum):
    YES = "Yes"
    ON_COMMIT = "On commit"
    AT_CENTER = "At the center"
    FROM_SITE = "From its site"
    NOT_SAVED = "Not saved"
    NOT_IN_PROCESS = "Error with `process=True`"
    ERROR = "Error"


OPERATIONS = {
    "submit": "Submit a task",
    "flow": "Submit a flow",
    "result": "`handle.result`",
    "stream": "`handle.stream`",
    "cancel": "`handle.cancel`",
    "signal": "`handle.signal`",
    "tell": "`tell`",
    "ask": "`ask`",
    "query": "`ask` with a query",
    "publish": "`publish`",
    "call": "Call a remote function",
    "limits": "The methods of `limits`",
    "step": "`ctx.step`",
    "wait": "`ctx.sleep`, `ctx.wait_for` and `ctx.run`",
    "progress": "`ctx.progress`",
}
WITHOUT_FILES = ("stream", "cancel", "signal", "limits", "progress")

COLUMNS = {
    "Client or handler": ("client", "handler", "function"),
    "Task": ("task", "thread", "child"),
    "Turn": ("turn",),
    "Site": ("site",),
    "Offloadable task": ("kept", "offloaded", "offloaded-thread", "offloaded-child"),
}
"""The contexts in each column of the table. A `kept` task has `offload=True`, but runs at its site."""

_ONE_WAY = (Effect.YES, Effect.YES, Effect.ON_COMMIT, Effect.AT_CENTER, Effect.FROM_SITE)
_REQUEST = (Effect.YES, Effect.YES, Effect.YES, Effect.AT_CENTER, Effect.ERROR)
_WAIT = (Effect.YES, Effect.YES, Effect.ERROR, Effect.AT_CENTER, Effect.ERROR)
_OF_TASK = (Effect.NOT_SAVED, Effect.YES, Effect.NOT_SAVED, Effect.NOT_SAVED, Effect.YES)
EFFECTS = {
    "submit": _ONE_WAY,
    "flow": _ONE_WAY,
    "tell": _ONE_WAY,
    "publish": _ONE_WAY,
    "result": _WAIT,
    "stream": (Effect.YES, Effect.YES, Effect.ERROR, Effect.ERROR, Effect.ERROR),
    "ask": _WAIT,
    "query": _REQUEST,
    "call": _REQUEST,
    "cancel": _REQUEST,
    "signal": (Effect.YES, Effect.YES, Effect.ERROR, Effect.ERROR, Effect.ERROR),
    "limits": (Effect.YES, Effect.NOT_IN_PROCESS, Effect.ERROR, Effect.ERROR, Effect.ERROR),
    "step": _OF_TASK,
    "wait": (Effect.ERROR, Effect.YES, Effect.ERROR, Effect.ERROR, Effect.ERROR),
    "progress": _OF_TASK,
}


def updated_page() -> str:
    """Return the reference page with an up-to-date table."""
    rows = [("Operation", *COLUMNS), ("---",) * (1 + len(COLUMNS))]
    rows += [(OPERATIONS[operation], *effects) for operation, effects in EFFECTS.items()]
    table = "".join(f"| {' | '.join(row)} |\n" for row in rows)
    before, after = re.split(r"^\| Operation \|.*\n(?:\|.*\n)*", PAGE.read_text(), maxsplit=1, flags=re.MULTILINE)
    return before + table + after


if __name__ == "__main__":
    PAGE.write_text(updated_page())
