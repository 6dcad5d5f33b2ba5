"""The commands that show what tasks are doing: `tasks`, `logs` and `stack`."""

from __future__ import annotations

import shutil
import sys
from collections.abc import Sequence
from contextlib import suppress
from datetime import datetime
from typing import Annotated, Any, Final, get_args

import anyio
import msgspec
import typer
from msgspec import Struct

from fogactors.bus.commands import CommandClient
from fogactors.cli.common import Json, in_loop, print_json, print_line, print_stderr, remote_settings
from fogactors.errors import ConfigError, StoreError, WireError
from fogactors.ops.activity import activity_of
from fogactors.ops.formats import described, span
from fogactors.ops.index import CUT, ROWS, STATES, Index, TaskFilter
from fogactors.ops.redaction import Redactor
from fogactors.runtime.connect import Clients, connect
from fogactors.runtime.observe.terminal import PlainTable, create_console
from fogactors.tasks.executor.inspection import Inspection
from fogactors.tasks.history import WRITE_EVERY_S, records_of_task
from fogactors.tasks.output import KEPT_CHARS
from fogactors.tasks.requests import OFFLOADED
from fogactors.util.text import printable
from fogactors.wire.calls import BAD_VALUE
from fogactors.wire.messages import TaskState

EXIT_NOT_FOUND: Final = 1
_ERASE_LINE: Final = "\r\x1b[K"

FOLLOW_S: Final = 0.5
"""The interval at which `logs --follow` polls for new output, in seconds."""
STACK_WAIT_S: Final = 3.0

TaskId = Annotated[str, typer.Argument(metavar="ID", help="The ID of a task.")]


@in_loop
async def tasks(
    words: Annotated[
        list[str] | None,
        typer.Argument(
            metavar="[WORD]...", help="Search IDs, names, arguments and errors, as in order-7 or cents=1250."
        ),
    ] = None,
    state: Annotated[str, typer.Option("--state", metavar="STATE", help="Search for this state, such as failed.")] = "",
    name: Annotated[
        str, typer.Option("--name", metavar="PATTERN", help="Search for task names such as 'shop.*'.")
    ] = "",
    since: Annotated[
        str, typer.Option("--since", metavar="TIME", help="Only tasks since this age or date, such as 2h.")
    ] = "",
    limit: Annotated[
        int, typer.Option("--limit", "-n", min=1, max=10_000, help="The maximum number of tasks to list.")
    ] = ROWS,
    json: Json = False,
) -> None:
    """List the running tasks, or search the history.

    Running tasks are listed oldest first. With any search option, the most recently updated tasks come first."""
    if state and state not in STATES:
        raise ConfigError(f"unknown state {state!r}; the states are: {', '.join(STATES)}")
    wanted = msgspec.convert(
        {"q": " ".join(words or ())[:200], "state": state, "name": name, "since": since}, TaskFilter
    )
    async with connect(remote_settings(), "tasks") as clients:
        is_search = wanted != TaskFilter()
        rows, total = await (_search(clients, wanted, limit) if is_search else _running(clients, limit))
    if json:
        return print_json(rows)
    if not rows:
        hint = (
            "no task in the history matches" if is_search else "no tasks are running; for earlier tasks, use --since 1h"
        )
        return print_stderr(hint)
    table = PlainTable(
        "id", "name", "state", "attempt", "run time", "worker", "details", numbers=("attempt", "run time")
    )
    table.columns[0].min_width = max(len(row["id"]) for row in rows)  # An ID is useless if it is truncated.
    for row in rows:
        progress = "" if row.get("progress") is None else f"{row['progress']:.0%} "
        details = row.get("error") or described(row.get("args") or "") or progress + row.get("note", "")
        table.add_row(
            row["id"], row["name"], row["state"], str(row["attempt"]), span(row["run_s"]), row["worker"], details
        )
    create_console().print(table)
    if total > len(rows):
        print_stderr(f"showing {len(rows):,} of {total:,} tasks")
    return None


async def _running(clients: Clients, limit: int) -> tuple[list[dict[str, Any]], int]:
    rows = list[dict[str, Any]]()
    total = 0
    store = await clients.open_store()
    for reply in await CommandClient(await clients.open_bus()).ask("inspect"):
        with suppress(*BAD_VALUE):
            found = msgspec.json.decode(reply.data or b"", type=Inspection)
            total += found.load.running
            for id_, status in found.running.items():
                run_s = max(0.0, (store.clock.now() - status.since).total_seconds())
                rows.append({"id": id_, "run_s": round(run_s, 3), **msgspec.structs.asdict(status)})
    return sorted(rows, key=lambda row: row["since"])[:limit], total


async def _search(clients: Clients, wanted: TaskFilter, limit: int) -> tuple[list[dict[str, Any]], int]:
    store = await clients.open_store()
    index = Index(Redactor(clients.settings.console.hide))
    now = store.clock.now().timestamp()
    rows = list[dict[str, Any]]()
    wanted.where(now)  # Reject an invalid search before reading the history.
    try:
        with create_console(stderr=True).status("reading the history"):
            while (page := await store.history.read(index.position)).chunks:
                await index.add(page, now)
        for number in range(1, 2 + (limit - 1) // ROWS):
            found = await index.search(msgspec.structs.replace(wanted, page=number), now)
            rows += ({column: row[column] for column in _COLUMNS} for row in found)
        counts = await index.counts(wanted, now)
        return rows[:limit], counts.get(wanted.state, 0) if wanted.state else sum(counts.values())
    finally:
        await index.close()


_COLUMNS: Final = ("id", "name", "state", "attempt", "run_s", "worker", "queue", "at", "args", "error")


class AttemptOutput(Struct):
    """The output of one attempt. `output` is the end of the output, and `written` is its total length."""

    generation: int
    attempt: int
    started: datetime | None
    state: str
    worker: str
    output: str
    written: int
    error: str = ""


@in_loop
async def logs(
    id: TaskId,  # noqa: A002
    follow: Annotated[bool, typer.Option("--follow", "-f", help="Print new output until the task finishes.")] = False,
    json: Json = False,
) -> int:
    """Show the end of what each attempt of a task has printed and logged.

    Exits 1 if the task is neither running nor in the history."""
    if follow and json:
        raise ConfigError("--follow cannot be combined with --json")
    shown = dict[object, int]()
    notes = {""}
    async with connect(remote_settings(), "logs") as clients:
        commands, redactor = CommandClient(await clients.open_bus()), Redactor(clients.settings.console.hide)
        store, is_known, attempts = await clients.open_store(), False, list[AttemptOutput]()

        async def read_history() -> bool:
            """Read the finished attempts, and return whether the task has finished."""
            nonlocal is_known
            records = await records_of_task(store, id)
            for note in {each.note for each in records} - notes:
                notes.add(note)
                print_stderr(f"the task was {note}")
            is_known = is_known or bool(records)
            attempts[:] = [
                AttemptOutput(
                    each.generation,
                    each.attempt,
                    each.started,
                    each.state,
                    each.worker,
                    redactor.scrubbed(each.name, each.args, each.output),
                    each.written,
                    f"{each.error.type}: {each.error.message}" if each.error else "",
                )
                for each in records
                if each.started and each.state != "running"
            ]
            # A submitter may write its `queued` record after the task has finished.
            last = max(reversed(records), key=lambda each: (each.generation, each.state != "queued"), default=None)
            return last is not None and last.state in get_args(TaskState)

        is_finished = await read_history()
        while True:
            running = None if is_finished else await activity_of(commands, "logs", id, redactor)
            if running is None and not is_finished:  # The attempt may just have finished.
                is_finished = await read_history()
            current = list(attempts)
            if running is not None:
                status = running.status
                is_known = True
                current.append(
                    AttemptOutput(
                        running.generation,
                        status.attempt,
                        status.since,
                        "running",
                        status.worker,
                        running.output,
                        running.written,
                    )
                )
            if not json:
                _print_new(current, shown, follow)
            if is_finished or not (follow and is_known):
                break
            await anyio.sleep(FOLLOW_S if running else 4 * WRITE_EVERY_S)
    if json:
        print_json(current)
    if not is_known:
        print_stderr(f"task {id} is neither running nor in the history; see `fogactors where {id}`")
    elif any(note.startswith(OFFLOADED) for note in notes):
        print_stderr("to see its output, run `fogactors logs` with that ID at the center")
    elif not json and not any(shown.values()):
        print_stderr("the task has no output" if shown else "the task has not started")
    if not json and is_finished and current and (follow or current[-1].error):
        print_stderr(printable(f"the task has finished: {current[-1].error or current[-1].state}"))
    return 0 if is_known else EXIT_NOT_FOUND


def _print_new(attempts: Sequence[AttemptOutput], shown: dict[object, int], follow: bool) -> None:
    """Print the output that follows the positions in `shown`, and update those positions.

    A progress bar may still replace an unfinished line. With `follow`, such a line is therefore shown only on a
    terminal, where the next call erases it.
    """
    can_redraw = follow and sys.stdout.isatty()
    if can_redraw:
        print(_ERASE_LINE, end="", flush=True)
    for attempt in attempts:
        key = (attempt.generation, attempt.attempt, attempt.started)
        if key not in shown:
            replay = f" of replay {attempt.generation}" if attempt.generation else ""
            print_stderr(f"attempt {attempt.attempt}{replay} on {attempt.worker}: {attempt.state}")
            shown[key] = 0
        unfinished = attempt.output.rpartition("\n")[2] if follow and attempt.state == "running" else ""
        output = attempt.output.removesuffix(unfinished)
        new = attempt.written - len(unfinished) - shown[key]
        if output and new > 0:
            text = printable(output[-new:] if shown[key] else output, keep="\n\t")
            print(CUT * (new > KEPT_CHARS) + text.removesuffix("\n"))
            shown[key] += new
        if can_redraw:
            sys.stdout.write(printable(unfinished)[: shutil.get_terminal_size().columns - 1])
        sys.stdout.flush()


@in_loop
async def stack(id: TaskId, json: Json = False) -> int:  # noqa: A002
    """Show the stack of a running task, with the innermost call last.

    Exits 1 if no worker reports that it is running the task."""
    async with connect(remote_settings(), "stack") as clients:
        commands = CommandClient(await clients.open_bus())
        redactor = Redactor(clients.settings.console.hide)
        found = await activity_of(commands, "stack", id, redactor, STACK_WAIT_S)
        with suppress(StoreError, WireError):
            if found is None and (result := await (await clients.open_store()).result(id)):
                print_stderr(f"task {id} is not running; its state is {result.state}")
                return EXIT_NOT_FOUND
    if found is None:
        print_stderr(
            f"no worker reports that it is running task {id}; see `fogactors where {id}`, or, if the task is blocking "
            "its worker's event loop, the LoopBlocked entry in that worker's log"
        )
        return EXIT_NOT_FOUND
    status = found.status
    if json:
        print_json({"id": id, **msgspec.structs.asdict(status), "stack": found.stack})
    else:
        print_line(
            f"{status.name} on {status.worker}, attempt {status.attempt}, since {status.since:%Y-%m-%d %H:%M:%S} UTC"
        )
        print(printable(found.stack, keep="\n").rstrip() or "  (not in the task's own code)")
    return 0
