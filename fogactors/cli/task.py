"""The `fogactors task` commands, which inspect, signal and cancel tasks."""

import asyncio
import shlex
import shutil
import sys
from collections.abc import AsyncGenerator, Sequence
from contextlib import aclosing, asynccontextmanager, suppress
from dataclasses import asdict
from datetime import datetime
from functools import cache
from typing import Annotated, Any, Final, get_args

import anyio
import msgspec
import typer
from msgspec import Struct

from fogactors.bus.commands import CommandClient
from fogactors.cli.common import Json, in_loop, print_json, print_line, print_result
from fogactors.cli.part_options import AtSite, run_at_site
from fogactors.errors import BusError, ConfigError, StoreError, TaskResultError, WireError
from fogactors.features.client import CLIENT_HOOKS
from fogactors.features.history.index import CUT, ROWS, TaskFilter
from fogactors.features.history.search import MAX_LIMIT, TaskSearch, task_filter
from fogactors.logs.output import KEPT_CHARS
from fogactors.ops.activity import activity_of
from fogactors.ops.formats import count_of, described
from fogactors.ops.signals import send_typed_signal
from fogactors.parts import first_result
from fogactors.runtime.boot import print_stderr, run_loop
from fogactors.runtime.connect import Clients, connect
from fogactors.runtime.project import remote_settings, run_main
from fogactors.store import Store
from fogactors.tasks.client.tracker import Tracker
from fogactors.tasks.executor.inspection import Inspection
from fogactors.tasks.history import WRITE_EVERY_S, records_of_task, redact
from fogactors.tasks.requests import OFFLOADED, RECLAIMED, HeldTaskStatus
from fogactors.util.text import printable
from fogactors.util.units import span
from fogactors.wire.calls import BAD_VALUE
from fogactors.wire.codec import decode
from fogactors.wire.ids import FLOW
from fogactors.wire.messages import ControlReply, TaskState
from fogactors.wire.operations import Cancellation, TaskStatus, TaskStep
from fogactors.wire.redaction import Redactor
lazy from fogactors.ops.purge import Purge, PurgePlan, plan_purge
lazy from fogactors.runtime.observe.terminal import PlainTable, create_console

EXIT_NOT_FOUND: Final = 1
EXIT_NOT_CANCELLED: Final = 1
_ERASE_LINE: Final = "\r\x1b[K"
_QUICK_REPLY_S: Final = 0.1
_SEARCH_CHARS: Final = 200

FOLLOW_S: Final = 0.5
"""The interval at which `logs --follow` polls for new output, in seconds."""
FOLLOW_HISTORY_S: Final = 4 * WRITE_EVERY_S
"""The interval at which `logs --follow` polls the history while no attempt is running, in seconds."""
STACK_WAIT_S: Final = 3.0
CONCURRENCY: Final = 100
"""The number of tasks to cancel concurrently. Each cancellation may wait up to one second for an executor's reply."""

task = typer.Typer(description="List, inspect, signal and cancel tasks.", no_args_is_help=True)

TaskId = Annotated[str, typer.Argument(metavar="ID", description="The ID of a task.")]


@task.command("list")
@in_loop
async def list_tasks(
    context: typer.Context,
    words: Annotated[
        list[str] | None,
        typer.Argument(
            metavar="[WORD]...", description="Search IDs, names, arguments and errors, as in order-7 or cents=1250."
        ),
    ] = None,
    state: Annotated[
        str, typer.Option("--state", metavar="STATE", description="Search for this state, such as failed.")
    ] = "",
    name: Annotated[
        str,
        typer.Option("--name", metavar="PATTERN", description="Search for a task name, a part of one, or 'shop.*'."),
    ] = "",
    since: Annotated[
        str, typer.Option("--since", metavar="TIME", description="Only tasks since this age or date, such as 2h.")
    ] = "",
    until: Annotated[
        str, typer.Option("--until", metavar="TIME", description="Only tasks until this age or date.")
    ] = "",
    limit: Annotated[
        int, typer.Option("--limit", "-n", ge=1, le=MAX_LIMIT, description="The maximum number of tasks to list.")
    ] = ROWS,
    site: AtSite = None,
    json: Json = False,
) -> int:
    """List the running tasks, or search the history.

    Running tasks are listed oldest first. With any search option, the most recently updated tasks come first."""
    if site:
        return await run_at_site(context, site)
    text = " ".join(words or ())[:_SEARCH_CHARS]
    wanted = task_filter(name, state, since, until, text)
    is_search = wanted != TaskFilter()

    async with connect(remote_settings(), "tasks") as clients:
        if is_search:
            rows, total = await _search(clients, wanted, limit)
        else:
            rows, total = await _running(clients, limit)

    if json:
        print_json(rows)
    elif rows:
        _print_tasks(rows, total)
    elif is_search:
        print_stderr("no task in the history matches")
    else:
        print_stderr("no tasks are running; for earlier tasks, use --since 1h")
    return 0


def _print_tasks(rows: list[dict[str, Any]], total: int) -> None:
    table = PlainTable(
        "id", "name", "state", "attempt", "run time", "worker", "details", numbers=("attempt", "run time")
    )
    table.columns[0].min_width = max(len(row["id"]) for row in rows)  # An ID is useless if it is truncated.
    for row in rows:
        table.add_row(
            row["id"], row["name"], row["state"], str(row["attempt"]), span(row["run_s"]), row["worker"], _details(row)
        )
    create_console().print(table)
    if total > len(rows):
        print_stderr(f"showing {len(rows):,} of {total:,} tasks")


def _details(row: dict[str, Any]) -> str:
    """Return a task's error, or else its arguments, or else its progress."""
    if row.get("error"):
        return row["error"]
    if arguments := described(row.get("args") or ""):
        return arguments
    note = row.get("note", "")
    if row.get("progress") is None:
        return note
    return f"{row['progress']:.0%} {note}"


async def _running(clients: Clients, limit: int) -> tuple[list[dict[str, Any]], int]:
    """Return the rows of the oldest running tasks, and the total number of running tasks."""
    rows: list[dict[str, Any]] = []
    total = 0
    store = await clients.open_store()
    bus = await clients.open_bus()
    for reply in await _inspect_executors(CommandClient(bus), store):
        with suppress(*BAD_VALUE):
            inspection = msgspec.json.decode(reply.data or b"", type=Inspection)
            total += inspection.load.running
            for id_, status in inspection.running.items():
                run_s = max(0.0, (store.clock.now() - status.since).total_seconds())
                rows.append({"id": id_, "run_s": round(run_s, 3), **msgspec.structs.asdict(status)})
    return sorted(rows, key=lambda row: row["since"])[:limit], total


async def _inspect_executors(commands: CommandClient, store: Store) -> list[ControlReply]:
    """Return the executors' replies. Wait for slow ones only if the heartbeats show that some are missing."""
    replies = await commands.ask("inspect", wait_s=_QUICK_REPLY_S)
    with suppress(StoreError):
        beats = await store.heartbeats(prune=False)
        is_counted = all(beat.executors for beat in beats if beat.cpu or beat.process)
        if is_counted and 0 < sum(beat.executors for beat in beats) <= len(replies):
            return replies
    return await commands.ask("inspect")


async def _search(clients: Clients, wanted: TaskFilter, limit: int) -> tuple[list[dict[str, Any]], int]:
    """Return the rows of the latest matching tasks in the history, and the total number of matches."""
    store = await clients.open_store()
    now = store.clock.now()
    async with aclosing(TaskSearch(store, clients.settings.console.hide)) as search:
        with create_console(stderr=True).status("reading the history"):
            wanted = msgspec.structs.replace(wanted, name=await search.name_pattern(wanted.name, now))
            found = await search.find(wanted, now, limit)
        total = await search.count(wanted, now)

    rows: list[dict[str, Any]] = []
    for summary in found:
        due = summary.due.timestamp() if summary.due else None
        rows.append(asdict(summary) | {"at": summary.at.timestamp(), "due": due})
    return rows, total


@asynccontextmanager
async def _tracker() -> AsyncGenerator[Tracker]:
    """Yield a task tracker. It connects to the broker only when it must send a command to the workers."""
    async with connect(remote_settings(), "command") as clients:
        # All requests share one connection attempt, so the command times out only once if the broker is unreachable.
        open_bus = cache(lambda: asyncio.create_task(clients.open_bus()))
        factory = Tracker
        if clients.settings.uses_up:
            factory = first_result("tracker_class") or Tracker
        yield factory(
            clients.bus,
            clients.store,
            CLIENT_HOOKS,
            result_ttl_s=clients.settings.store.result_ttl_s,
            open_bus=open_bus,
        )


@task.command("status")
@in_loop
async def show_status(
    context: typer.Context,
    id: Annotated[str, typer.Argument(metavar="ID", description="The ID of a task or flow.")],  # noqa: A002
    site: AtSite = None,
    json: Json = False,
) -> int:
    """Show a task's status: finished, running, waiting, scheduled, queued or unknown.

    For a running task, the output includes the worker and the start time. For a failed task, it includes the error.
    It also lists the task's steps and waits, without their values."""
    if site:
        return await run_at_site(context, site)
    async with _tracker() as tracker:
        status = await tracker.where(id)
    print_result(json, status, _describe_status(status), *map(_describe_step, status.steps))
    if json:
        return 0
    if id.endswith(FLOW) and status.state in ("running", "failed"):
        print_stderr(f"for its steps and their errors, run `fogactors flow show {shlex.quote(id)}`")
    elif status.state in ("failed", "worker_lost"):
        command = f"fogactors dlq show {shlex.quote(status.task_id)}{_site_option(status.worker)}"
        print_stderr(f"for its traceback and arguments, run `{command}`")
    return 0


def _site_option(worker: str | None) -> str:
    """Return the option that sends a command to a worker's edge site, or an empty string for other workers."""
    node, _, process = (worker or "").rpartition("/")
    return f" --site {shlex.quote(node)}" if node and process == "site" else ""


async def _site_option_for(clients: Clients, task_id: str) -> str:
    """Return the option that sends a command to the edge site that has received a task, or an empty string."""
    with suppress(StoreError, WireError):
        store = await clients.open_store()
        if result := await store.result(task_id):
            return _site_option(result.worker)
        if status := await store.statuses.get(task_id):
            return _site_option(decode(status, HeldTaskStatus).worker)
    return ""


def _describe_status(status: TaskStatus) -> str:
    line = f"{status.task_id}: {status.state}"
    if status.worker:
        line += f" on {status.worker}"
    if status.since:
        preposition = "at" if status.is_finished else "since"
        line += f" {preposition} {status.since.isoformat(timespec='seconds')}"
    if status.due:
        line += f" for {status.due.isoformat(timespec='seconds')}"
    if status.attempts:
        line += f", attempt {status.attempts}"
    if status.name:
        line += f", {status.name}"
    if status.progress is not None:
        line += f", {status.progress:.0%} done"
    if status.note:
        line += f" ({' '.join(status.note.split())})"
    if status.error:
        line += f": {' '.join(status.error.split())}"
    return line


def _describe_step(step: TaskStep) -> str:
    line = f"  {step.kind} {step.name!r}: {step.state}"
    if step.until and step.state == "pending":
        line += f" until {step.until.isoformat(timespec='seconds')}"
    if step.child:
        line += f" ({step.child})"
    return line


@task.command()
@in_loop
async def signal(
    context: typer.Context,
    id: TaskId,  # noqa: A002
    name: Annotated[str, typer.Argument(metavar="NAME", description="The name that the task passes to ctx.wait_for.")],
    value: Annotated[str, typer.Argument(metavar="[JSON]", description="The value of the signal.")] = "null",
    site: AtSite = None,
    json: Json = False,
) -> int:
    """Send a signal to a task. It is stored even if the task has not reached its wait.

    Exits 1 if the task has finished, or if its wait has timed out, has another value or expects another type."""
    if site:
        return await run_at_site(context, site)
    async with connect(remote_settings(), "signal") as clients:
        store = await clients.open_store()
        status = await send_typed_signal(store, Tracker(clients.bus, store, CLIENT_HOOKS), id, name, value)
    print_result(json, {"task_id": id, "name": name}, f"sent the signal {name!r} to {id}")
    if not any(step.name == name and step.state == "pending" for step in status.steps):
        command = f"fogactors task status {shlex.quote(id)}"
        print_stderr(f"the task was not waiting for it; check the ID and the name with `{command}`")
    return 0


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


class _OutputReader:
    """A reader of a task's attempts, which combines the history with the reply of the worker that runs the task."""

    def __init__(self, task_id: str, commands: CommandClient, store: Store, redactor: Redactor) -> None:
        self._task_id = task_id
        self._commands = commands
        self._store = store
        self._redactor = redactor
        self._finished_attempts: list[AttemptOutput] = []
        self.notes: set[str] = set()
        self.is_known = False
        self.is_running = False
        self.is_finished = False
        self._state = ""

    @property
    def is_at_center(self) -> bool:
        """Whether this edge site has offloaded the task, and has not reclaimed it."""
        is_offloaded = any(note.startswith(OFFLOADED) for note in self.notes)
        return is_offloaded and not any(note.startswith(RECLAIMED) for note in self.notes)

    def describe_unstarted(self) -> str:
        """Describe a task that has no attempts."""
        if self.is_finished:
            return f"the task has finished without starting: {self._state}"
        return "the task has not started"

    async def read_history(self) -> None:
        """Read the finished attempts, and print any new notes about the task."""
        records = await records_of_task(self._store, self._task_id)
        for record in records:
            redact(record, self._redactor)
            if record.note and record.note not in self.notes:
                self.notes.add(record.note)
                print_stderr(f"the task was {record.note}")

        self._finished_attempts = [
            AttemptOutput(
                record.generation,
                record.attempt,
                record.started,
                record.reported_state,
                record.worker,
                record.output,
                record.written,
                f"{record.error.type}: {record.error.message}" if record.error else "",
            )
            for record in records
            if record.started and record.state != "running"
        ]
        if records:
            # A submitter may write its `queued` record after the task has finished.
            last = max(reversed(records), key=lambda record: (record.generation, record.state != "queued"))
            self.is_known = True
            self.is_finished = last.state in get_args(TaskState)
            self._state = last.reported_state

    async def read_attempts(self) -> list[AttemptOutput]:
        """Return the finished attempts, followed by the running attempt if there is one."""
        if self.is_finished:
            return self._finished_attempts

        activity = await activity_of(self._commands, "logs", self._task_id, self._redactor)
        self.is_running = activity is not None
        if activity is None:  # The attempt may just have finished.
            await self.read_history()
            return self._finished_attempts

        self.is_known = True
        status = activity.status
        running = AttemptOutput(
            activity.generation,
            status.attempt,
            status.since,
            "running",
            status.worker,
            activity.output,
            activity.written,
        )
        return [*self._finished_attempts, running]


@task.command()
@in_loop
async def logs(
    context: typer.Context,
    id: TaskId,  # noqa: A002
    follow: Annotated[
        bool, typer.Option("--follow", "-f", description="Print new output until the task finishes.")
    ] = False,
    site: AtSite = None,
    json: Json = False,
) -> int:
    """Show the end of what each attempt of a task has printed and logged.

    Exits 1 if the task is neither running nor in the history."""
    if follow and json:
        raise ConfigError("--follow cannot be combined with --json")
    if site:
        return await run_at_site(context, site)

    shown: dict[object, int] = {}
    async with connect(remote_settings(), "logs") as clients:
        bus = await clients.open_bus()
        store = await clients.open_store()
        reader = _OutputReader(id, CommandClient(bus), store, Redactor(clients.settings.console.hide))
        await reader.read_history()
        while True:
            attempts = await reader.read_attempts()
            if not json:
                _print_new(attempts, shown, follow)
            site_option = await _site_option_for(clients, id)
            if not follow or reader.is_finished or not reader.is_known or site_option:
                break
            if reader.is_running:
                await anyio.sleep(FOLLOW_S)
            else:
                await anyio.sleep(FOLLOW_HISTORY_S)

    if json:
        print_json(attempts)
    if site_option:
        print_stderr(f"the task was sent to an edge site; run `fogactors task logs {shlex.quote(id)}{site_option}`")
        return EXIT_NOT_FOUND
    if not reader.is_known:
        print_stderr(f"task {id} is neither running nor in the history; see `fogactors task status {shlex.quote(id)}`")
        return EXIT_NOT_FOUND

    if reader.is_at_center:
        print_stderr("to see its output, run `fogactors task logs` with that ID at the center")
    elif not json and not any(shown.values()):
        print_stderr("the task has no output" if shown else reader.describe_unstarted())
    if not json and reader.is_finished and attempts:
        last = attempts[-1]
        if follow or last.error:
            print_stderr(printable(f"the task has finished: {last.error or last.state}"))
    return 0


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

        unfinished = ""
        if follow and attempt.state == "running":
            unfinished = attempt.output.rpartition("\n")[2]
        output = attempt.output.removesuffix(unfinished)
        new = attempt.written - len(unfinished) - shown[key]
        if output and new > 0:
            if shown[key]:
                output = output[-new:]
            text = printable(output, keep="\n\t").removesuffix("\n")
            if new > KEPT_CHARS:
                text = CUT + text
            print(text)
            shown[key] += new
        if can_redraw:
            sys.stdout.write(printable(unfinished)[: shutil.get_terminal_size().columns - 1])
        sys.stdout.flush()


@task.command()
@in_loop
async def stack(context: typer.Context, id: TaskId, site: AtSite = None, json: Json = False) -> int:  # noqa: A002
    """Show the stack of a running task, with the innermost call last.

    Exits 1 if no worker reports that it is running the task."""
    if site:
        return await run_at_site(context, site)
    async with connect(remote_settings(), "stack") as clients:
        bus = await clients.open_bus()
        redactor = Redactor(clients.settings.console.hide)
        activity = await activity_of(CommandClient(bus), "stack", id, redactor, STACK_WAIT_S)
        if activity is None:
            print_stderr(await _explain_missing_stack(clients, id))
            return EXIT_NOT_FOUND

    status = activity.status
    if json:
        print_json({"id": id, **msgspec.structs.asdict(status), "stack": activity.stack})
    else:
        print_line(
            f"{status.name} on {status.worker}, attempt {status.attempt}, since {status.since:%Y-%m-%d %H:%M:%S} UTC"
        )
        print(printable(activity.stack, keep="\n").rstrip() or "  (not in the task's own code)")
    return 0


async def _explain_missing_stack(clients: Clients, task_id: str) -> str:
    if site_option := await _site_option_for(clients, task_id):
        return f"the task was sent to an edge site; run `fogactors task stack {shlex.quote(task_id)}{site_option}`"
    with suppress(StoreError, WireError):
        store = await clients.open_store()
        if result := await store.result(task_id):
            return f"task {task_id} is not running; its state is {result.state}"
    return (
        f"no worker reports that it is running task {task_id}; see `fogactors task status {shlex.quote(task_id)}`, "
        "or, if the task is blocking its worker's event loop, the LoopBlocked entry in that worker's log"
    )


@task.command()
@in_loop
async def cancel(
    ids: Annotated[list[str], typer.Argument(metavar="ID...", description="The IDs of the tasks to cancel.")],
    json: Json = False,
) -> int:
    """Cancel queued or running tasks.

    A task that is running in a thread cannot be stopped, so it continues, and its result is discarded.

    Exits 1 if a task has already finished or cannot be cancelled."""
    unique_ids = list(dict.fromkeys(ids))
    cancellations: dict[str, Cancellation] = {}
    errors: list[Exception] = []
    limit = anyio.CapacityLimiter(CONCURRENCY)

    async def cancel_one(tracker: Tracker, id_: str) -> None:
        async with limit:
            try:
                cancellations[id_] = await tracker.cancel(id_)
            except (BusError, StoreError, TaskResultError) as error:  # Continue with the remaining tasks.
                errors.append(error)

    async with _tracker() as tracker, anyio.create_task_group() as group:
        for id_ in unique_ids:
            group.start_soon(cancel_one, tracker, id_)

    results = [cancellations[id_] for id_ in unique_ids if id_ in cancellations]
    print_result(json, results, *map(_describe_cancellation, results))
    if errors:
        raise ExceptionGroup("some tasks could not be cancelled", errors)
    if any(result.state != "cancelled" for result in results):
        return EXIT_NOT_CANCELLED
    return 0


def _describe_cancellation(cancellation: Cancellation) -> str:
    line = f"{cancellation.task_id}: {cancellation.state}"
    if cancellation.found != "not held":
        line += f", it was {cancellation.found} on {cancellation.worker}"
    if cancellation.note:
        line += f"; {cancellation.note}"
    return line


@task.command()
def purge(
    queues: Annotated[
        list[str], typer.Argument(metavar="QUEUE...", description="Queue names, or patterns such as 'work.shop.*'.")
    ],
    name: Annotated[
        str,
        typer.Option("--name", metavar="PATTERN", description="Only tasks with this name, according to the history."),
    ] = "",
    suspended: Annotated[
        bool, typer.Option("--suspended", description="Also cancel the tasks that wait for a time, signal or result.")
    ] = False,
    yes: Annotated[bool, typer.Option("--yes", "-y", description="Do not ask for confirmation.")] = False,
    json: Json = False,
) -> None:
    """Cancel the queued and delayed tasks in the specified queues.

    Shows the number of tasks, and asks for confirmation. Running tasks and tasks that are submitted later are kept."""
    settings = remote_settings()

    async def create_plan() -> PurgePlan:
        async with connect(settings, "purge") as clients:
            return await plan_purge(clients, queues, name, suspended=suspended)

    async def run_plan() -> int:
        async with connect(settings, "purge") as clients:
            job = Purge(await clients.open_bus(), await clients.open_store(), plan, settings)
            try:
                await job.run()
            finally:
                report = {"queues": list(plan.ready), "cancelled": job.cancelled}
                print_result(json, report, f"cancelled {count_of(job.cancelled, 'task')}")
        return 0

    plan = run_loop(create_plan)
    if not settings.history.retention_s:
        print_stderr("the history is disabled, so delayed tasks are kept, and --name matches nothing")
    if plan.suspended and not suspended:
        print_stderr(f"keeping {count_of(len(plan.suspended), 'suspended task')}; to cancel them too, add --suspended")
    if plan.count and not yes:
        what = f"about {count_of(plan.count, 'task')} in {', '.join(plan.ready)}"
        if not sys.stdin.isatty():
            raise ConfigError(f"cannot ask for confirmation without a terminal; use --yes to cancel {what}")
        typer.confirm(f"Permanently cancel {what}?", abort=True, err=True)
    run_main(run_plan)
