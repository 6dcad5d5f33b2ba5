"""The application that the simulated workers run. Each function records its runs in the history.

Every message carries a `job`, the name of the operation that sent it. Version 2 of the application adds a parameter to
a task and to an actor's method, and changes the type of an event.
"""

import asyncio
import zlib
from collections.abc import AsyncIterator, Collection
from contextlib import suppress
from types import SimpleNamespace

from fogactors import (
    Context,
    Durable,
    Event,
    File,
    FlowFailure,
    FlowOutcome,
    FogError,
    PermanentError,
    Retry,
    RetryPolicy,
    Service,
    TaskFailure,
    Throttled,
    WaitTimeout,
    chain,
    current_devices,
    query,
)
from tests.simulation.history import History
from tests.simulation.world import CLOCK_UNIT_S, START, since_start_s

ATTEMPTS = 3
DAY_S = 86_400
AT_ONCE = 2
DEBOUNCE_S = 1.0
DEBOUNCE_MAX_S = 2.5
FAIR_RUN_S = 0.3
PAUSE_S = 2.0
RATE_PER_S = 4
SLEEP_S = 1.0
STREAM_ITEMS = 8
TICK_S = 2
TIMER_S = 3


SITE = "north"


class PlannedFailure(Exception):
    """The only exception that the application raises."""


def build(history: History, features: Collection[str], version: int, **urls: str) -> SimpleNamespace:
    """Return a namespace with `service` and its definitions. Features that need a background loop are optional."""
    service = Service("shop", **urls)
    app = SimpleNamespace(service=service)
    _add_tasks(app, history, version)
    if "schedules" in features:
        service.every(seconds=TICK_S, overlap="allow", missed="all", missed_max=1000, name="tick")(app.tick)
    if "events" in features:
        _add_events(app, history, version)
    if "calls" in features:
        _add_calls(app, history)
    if {"actors", "timers", "outcomes"} & set(features):
        _add_actors(app, history, version)
    if "sites" in features:
        _add_site(app, history, urls)
    if "month" in features:
        _add_readers(app, history)
    return app


def _add_readers(app: SimpleNamespace, history: History) -> None:
    """Define the code that reads a file after a long wait. See `month`."""

    async def read(job: str, source: File) -> None:
        with history.running("read", job) as run, source.open() as stream:
            run.notes["content"] = stream.read().decode().rstrip()

    app.read = app.service.task(name="read")(read)
    app.read_once = app.service.task(name="read_once", unique="args")(read)
    app.read_daily = app.service.task(name="read_daily", rate="1/d")(read)

    @app.service.task(name="read_after_step", retry=1)
    async def read_after_step(job: str, source: File, retry_s: float = 0, ctx: Context = Context()) -> None:
        async def step() -> None:
            with history.running("step", job):
                pass

        await ctx.step("step", step)
        if history.world.elapsed_s < DAY_S:
            raise Retry(retry_s) if retry_s else PermanentError
        await read(job, source)

    @app.service.on("month.file.sent")
    async def on_sent(event: Event[tuple[str, File]]) -> None:
        await read(*event.data)

    @app.service.actor(name="Reader")
    class Reader(Durable):
        async def read(self, job: str, source: File) -> None:
            await read(job, source)

    app.read_after_step, app.Reader = read_after_step, Reader


def _add_site(app: SimpleNamespace, history: History, urls: dict[str, str]) -> None:
    """Define the service of the edge site, whose task uses the center, and the central code that it reaches."""
    app.cams = Service("cams", **urls)

    def arrived(job: str, origin: str | None) -> int:
        with history.running("arrived", job) as run:
            run.notes["origin"] = origin
            return run.number

    @app.service.task(name="report")
    async def report(job: str, content: bytes, ctx: Context = Context()) -> int:
        return arrived(job, ctx.origin) + 1000 * zlib.crc32(content)

    @app.service.on("site.reported")
    async def on_reported(event: Event[str]) -> None:
        arrived(event.data, event.origin)

    @app.service.actor(name="Tally")
    class Tally(Durable):
        jobs: list[str] = []  # noqa: RUF012

        async def add(self, job: str) -> None:
            self.jobs.append(job)

        async def read(self) -> list[str]:
            return self.jobs

    @app.cams.task(name="command", on=SITE, time_limit=900)
    async def command(job: str, kind: str, content: bytes, seconds: float) -> int:
        with history.running("command", job) as run:
            await asyncio.sleep(seconds)
            if kind == "event":
                await app.service.publish("ungranted.reported", job)  # This must not delay the next event.
                await app.service.publish("site.reported", job)
            elif kind == "tell":
                await Tally.ref(SITE).tell(Tally.add, job)
            else:
                call = report.call(job, content)
                handle = await (chain(call).submit() if kind == "flow" else app.service.submit(call))
                run.notes["id"] = handle.id
            run.notes["confirmed"] = history.world.elapsed_s
            if kind in ("flow", "result"):
                run.notes["result"] = await handle.outcome(800)
            return run.number

    @app.cams.task(name="analyzed")
    async def analyzed(job: str, number: int) -> None:
        with history.running("analyzed", job) as run:
            run.notes["number"] = number

    async def analyze(job: str, content: bytes, seconds: float, fails_at_center: bool, ctx: Context = Context()) -> int:
        with history.running("analyze", job) as run:
            run.notes["id"] = ctx.id.removesuffix(f"@{SITE}")
            await asyncio.sleep(seconds)
            if fails_at_center and ctx.origin:
                raise ValueError("the center has no model")
            with suppress(FogError):
                await analyzed.submit(job, run.number)
                run.notes["has_reported"] = True
            return run.number + 1000 * zlib.crc32(content)

    analyze_unlimited = app.cams.task(name="analyze", offload=True, cpu=0.5)(analyze)
    analyze_limited = app.cams.task(name="analyze_limited", offload=True, at_once=1)(analyze)

    @app.cams.task(name="burst", on=SITE, time_limit=900)
    async def burst(job: str, count: int, content: bytes, seconds: float, traits: list[str]) -> None:
        """Submit more tasks than the site can start. See `SiteBurst` for the traits."""
        with history.running("burst", job) as run:
            run.notes.update(ids=[], cancelled=[], results={}, reread={})
            task = analyze_limited if "limited" in traits else analyze_unlimited
            task = task.options(repeatable="repeatable" in traits)
            handles = []
            for _ in range(count):
                handles.append(await task.submit(job, content, seconds, "fails_at_center" in traits))
                run.notes["ids"].append(handles[-1].id)
            await asyncio.sleep(seconds / 2)
            run.notes["cancelled"].append(handles[-1].id)
            await handles[-1].cancel()
            for handle in handles:
                run.notes["results"][handle.id] = await handle.outcome(800)
            await asyncio.sleep(seconds)  # A second run of a repeatable task may finish in the meantime.
            for handle in handles:
                run.notes["reread"][handle.id] = await app.cams.handle(handle.id).outcome(800)

    app.command, app.burst, app.Tally = command, burst, Tally


def _add_tasks(app: SimpleNamespace, history: History, version: int) -> None:
    retry = RetryPolicy(attempts=ATTEMPTS, first_s=1.0, max_s=2.0)

    def task(**options):
        def define(function):
            setattr(app, function.__name__, app.service.task(name=function.__name__, **options)(function))

        return define

    async def sleep(name: str, job: str, seconds: float, ctx: Context, failures: int = 0) -> int:
        with history.running(name, job, ctx.id, ctx.attempt) as run:
            await asyncio.sleep(seconds)
            if ctx.attempt <= failures:
                raise PlannedFailure
            return run.number

    @task()
    async def plain(job: str, seconds: float, ctx: Context = Context()) -> int:
        return await sleep("plain", job, seconds, ctx)

    @task(time_limit=5)
    async def once(job: str, seconds: float, ctx: Context = Context()) -> int:
        return await sleep("once", job, seconds, ctx)

    app.once.at_most_once = True

    @task(retry=retry)
    async def flaky(job: str, seconds: float, failures: int, ctx: Context = Context()) -> int:
        return await sleep("flaky", job, seconds, ctx, failures)

    @task(retry=retry)
    async def streamed(
        job: str, seconds: float, failures: int, ctx: Context = Context()
    ) -> AsyncIterator[tuple[int, int]]:
        with history.running("streamed", job, ctx.id, ctx.attempt) as run:
            for index in range(STREAM_ITEMS):
                if index == STREAM_ITEMS // 2 and ctx.attempt <= failures:
                    raise PlannedFailure
                yield run.number, index
                await asyncio.sleep(seconds / STREAM_ITEMS)

    @task(retry=retry)
    async def stepped(job: str, seconds: float, ctx: Context = Context()) -> int:
        async def draw() -> int:
            with history.running("draw", job) as step:
                await asyncio.sleep(seconds)
                return step.number

        with history.running("stepped", job, ctx.id, ctx.attempt) as run:
            run.notes["drawn"] = await ctx.step("draw", draw)
            run.notes["drawn_at"] = history.world.elapsed_s
            if ctx.attempt == 1:
                raise PlannedFailure
            return run.number

    async def workflow(job: str, seconds: float, timeout_s: float, ctx: Context = Context()) -> tuple[int, int | None]:
        async def draw() -> int:
            with history.running("draw", job) as step:
                return step.number

        with history.running("workflow", job, attempt=ctx.attempt) as run:
            run.notes["drawn"] = await ctx.step("draw", draw)
            child, _ = await asyncio.gather(ctx.run("child", app.plain.call(job, seconds)), ctx.sleep("rest", SLEEP_S))
            run.notes["rested_at"] = history.world.elapsed_s
            try:
                return child, await ctx.wait_for("answer", int, timeout=timeout_s)
            except WaitTimeout:
                return child, None

    app.workflow = app.service.task(name="workflow")(workflow)
    app.limited_workflow = app.service.task(name="limited_workflow", at_once=1)(workflow)

    def occupy(units: float):
        async def on_devices(job: str, seconds: float, ctx: Context = Context()) -> int:
            with history.running("on devices", job, ctx.id, ctx.attempt) as run:
                run.notes["shares"] = {device.name: min(1, units) for device in current_devices()}
                await asyncio.sleep(seconds)
                return run.number

        return app.service.task(name=f"on_{units}_devices", needs={"gpu": units})(on_devices)

    app.on_devices = [occupy(units) for units in (0.5, 1, 2)]

    async def batched(items: list[tuple[str, int, str]]) -> list[int | Exception]:
        with history.running("batched", items[0][0]) as run:
            run.notes["shares"] = {device.name: 1 for device in current_devices()}
            await asyncio.sleep(0.05)
            if any(trait == "raises" for _, _, trait in items):
                raise PlannedFailure
            return [PlannedFailure() if trait == "fails" else 2 * number for _, number, trait in items]

    batch_options = ({}, {"needs": {"gpu": 1}}, {"per": "items"})
    app.batched = [
        app.service.task(name=f"batched_{number}", batch=4, within_s=0.1, **options)(batched)
        for number, options in enumerate(batch_options)
    ]

    @task(at_once=AT_ONCE, per="key")
    async def limited(job: str, seconds: float, key: int, ctx: Context = Context()) -> int:
        return await sleep(f"limited {key}", job, seconds, ctx)

    @task(at_once=1, per="job")
    async def ordered(job: str, number: int, ctx: Context = Context()) -> int:
        return await sleep(f"ordered {number}", job, 0.05, ctx)

    @task(per="key")
    async def fair(job: str, key: str, ctx: Context = Context()) -> int:
        return await sleep(f"fair {key.rpartition(' ')[2]}", job, FAIR_RUN_S, ctx)

    @task(at_once=1, per="job", keep_latest=1)
    async def latest(job: str, number: int, ctx: Context = Context()) -> int:
        return await sleep(f"latest {number}", job, 0.5, ctx)

    @task(rate=f"{RATE_PER_S}/s")
    async def paced(job: str, ctx: Context = Context()) -> int:
        return await sleep("paced", job, 0, ctx)

    @task(at_once=AT_ONCE, fair="tenant")
    async def limited_fairly(job: str, seconds: float, tenant: str, ctx: Context = Context()) -> int:
        with history.running("limited fairly", job, ctx.id, ctx.attempt) as run:
            run.notes["tenant"] = tenant
            await asyncio.sleep(seconds)
            return run.number

    @task(rate=f"{RATE_PER_S}/s", fair="tenant")
    async def paced_fairly(job: str, tenant: int, ctx: Context = Context()) -> int:
        return await sleep("paced fairly", job, 0, ctx)

    @task(per="job", debounce_s=DEBOUNCE_S, debounce_max_s=DEBOUNCE_MAX_S)
    async def debounced(job: str, number: int, ctx: Context = Context()) -> int:
        return await sleep(f"debounced {number}", job, 0.05, ctx)

    async def throttled(name: str, job: str, pauses: int, scope: str | None, ctx: Context = Context()) -> int:
        """Raise `Throttled` in the first `pauses` runs of a job. Only the first pause is long."""
        with history.running(name, job, ctx.id, ctx.attempt) as run:
            await asyncio.sleep(0.05)
            earlier = sum("pause_s" in each.notes for each in history.runs_of(job))
            if earlier < pauses:
                run.notes["pause_s"] = 0.1 if earlier else PAUSE_S
                raise Throttled(run.notes["pause_s"], scope=scope)
            return run.number

    app.throttled = app.service.task(name="throttled", at_once=1, per="job")(throttled)
    app.throttled_fairly = app.service.task(name="throttled_fairly", at_once=AT_ONCE, fair="job")(throttled)

    @task(per="job")
    async def overridden(job: str, ctx: Context = Context()) -> int:
        return await sleep("overridden", job, 0.2, ctx)

    @task(fair="job")
    async def overridden_fairly(job: str, ctx: Context = Context()) -> int:
        return await sleep("overridden", job, 0.2, ctx)

    @task(unique="args")
    async def unique(job: str, ctx: Context = Context()) -> int:
        return await sleep("unique", job, 0.1, ctx)

    @task()
    async def append(path: str, job: str, step: str, seconds: float = 0.05, ctx: Context = Context()) -> str:
        await sleep(step, job, seconds, ctx)
        return path + step

    @task()
    async def join(paths: list[str], job: str, ctx: Context = Context()) -> str:
        await sleep("join", job, 0, ctx)
        return f"({' '.join(paths)})"

    @task()
    async def broken(path: str, job: str, until: float, ctx: Context = Context()) -> str:
        await sleep("broken", job, 0, ctx, failures=history.world.elapsed_s < until)
        return path

    @task()
    async def alert(failure: FlowFailure, job: str, ctx: Context = Context()) -> None:
        await sleep("alert", job, 0, ctx)

    @task()
    async def clean_up(outcome: FlowOutcome, job: str, ctx: Context = Context()) -> None:
        await sleep(f"clean up {outcome.state}", job, 0, ctx)

    @task()
    async def tick(ctx: Context = Context()) -> None:
        with history.running("tick", "schedule", ctx.id) as run:
            run.notes["due_s"] = since_start_s(ctx.due)

    @task(retry=retry)
    async def render(source: File, job: str, size: int, failures: int = 0, ctx: Context = Context()) -> File:
        # The result is correct only if no other task or attempt shares the input or its directory.
        source.path.write_bytes(source.path.read_bytes().ljust(size, b".")[::-1])
        output = source.path.rename(source.path.with_suffix(".png"))
        await sleep("render", job, 0.05, ctx, failures)
        return File(output)

    @task()
    async def unpack(source: File, job: str, ctx: Context = Context()) -> bytes:
        await sleep("unpack", job, 0.05, ctx)
        return source.path.read_bytes()

    if version == 1:

        @task()
        async def changed(job: str, ctx: Context = Context()) -> int:
            return await sleep("changed in version 1", job, 0.05, ctx)

    else:

        @task()
        async def changed(job: str, is_new: bool = False, ctx: Context = Context()) -> int:
            return await sleep("changed in version 2", job, 0.05, ctx)


def _add_events(app: SimpleNamespace, history: History, version: int) -> None:
    Seconds = float if version == 1 else float | str  # noqa: N806

    @app.service.on("shop.order.paid", group="mail", concurrency=4)
    async def mail(event: Event[tuple[str, Seconds]]) -> None:
        with history.running("mail", event.data[0], attempt=event.attempt):
            await asyncio.sleep(float(event.data[1]))

    @app.service.on("shop.order.*", group="audit", retry=RetryPolicy(attempts=ATTEMPTS, first_s=1.0, max_s=1.0))
    async def audit(event: Event[tuple[str, Seconds]]) -> None:
        with history.running("audit", event.data[0], attempt=event.attempt):
            if event.attempt == 1 and event.data[1]:
                raise PlannedFailure


def _add_calls(app: SimpleNamespace, history: History) -> None:
    @app.service.rpc(name="echo")
    async def echo(job: str, seconds: float) -> str:
        with history.running("echo", job):
            await asyncio.sleep(seconds)
            return job

    app.echo = echo


def _add_actors(app: SimpleNamespace, history: History, version: int) -> None:
    @app.service.task(name="outcome")
    async def outcome(job: str, seconds: float, fails: bool) -> str:
        with history.running("outcome", job):
            await asyncio.sleep(seconds)
            if fails:
                raise PlannedFailure
            return f"result of {job}"

    app.outcome = outcome

    class Account(Durable):
        """An actor whose state lists the jobs that it has handled."""

        entries: list[str] = []  # noqa: RUF012 - Durable copies the default
        credits: list[str] = []  # noqa: RUF012

        async def add(self, job: str, seconds: float) -> int:
            with history.running("add", job):
                self.entries.append(job)
                await asyncio.sleep(seconds)
                return len(self.entries)

        async def add_from_file(self, job: str, source: File, seconds: float) -> None:
            """Add the file's content, which equals `job`. The argument `job` identifies any dead letter."""
            with source.open() as stream:
                await self.add(stream.read().decode(), seconds)

        async def pay(self, job: str, seconds: float, payee: str) -> None:
            with history.running("pay", job):
                self.entries.append(job)
                await Account.ref(payee).tell(Account.credit, job)
                await app.plain.submit(job, 0)
                await asyncio.sleep(seconds)

        async def credit(self, job: str) -> None:
            with history.running("credit", job):
                self.credits.append(job)

        async def set_timer(self, job: str, delay_s: float) -> None:
            with history.running("set_timer", job):
                self.after(delay_s, self.ring, job)

        async def clear_timer(self, job: str) -> None:
            with history.running("clear_timer", job):
                self.entries.append("cleared")
                self.cancel_timer(self.ring)

        async def ring(self, job: str) -> None:
            with history.running("ring", job):
                self.entries.append("rang")

        async def start(self, job: str, kind: str, seconds: float) -> None:
            with history.running("start", job):
                self.entries.append("started")
                work = app.outcome.call(job, seconds, kind == "failure")
                work = chain(work) if kind == "flow" else work
                await self.ctx.submit(work, self.succeeded, self.failed, job)

        async def succeeded(self, value: str, job: str) -> None:
            with history.running("succeeded", job):
                self.entries.append(value)

        async def failed(self, failure: TaskFailure, job: str) -> None:
            with history.running("failed", job):
                self.entries.append(failure.error.type)

        async def set_alarm(self, job: str) -> float | None:
            """Set a timer. Return its due time on the simulation's clock, unless this worker's estimate is wrong."""
            with history.running("set_alarm", job) as run:
                (alarm := self.ctx.timer("alarm")).after(TIMER_S, self.ring, job)
                error_s = (self.ctx.now() - START).total_seconds() - run.started
                is_precise = abs((error_s + CLOCK_UNIT_S / 2) % CLOCK_UNIT_S - CLOCK_UNIT_S / 2) < 0.1
                return run.started + (alarm.due - self.ctx.now()).total_seconds() if is_precise else None

        async def note(self, job: str, label: str) -> None:
            with history.running(f"note {label}", job):
                self.entries.append(label)

        @query
        async def peek(self) -> list[str]:
            return self.entries

        async def read(self) -> tuple[list[str], list[str]]:
            return self.entries, self.credits

        if version == 1:

            async def changed(self, job: str) -> None:
                with history.running("changed", job):
                    self.entries.append(job)

        else:

            async def changed(self, job: str, is_new: bool = False) -> None:
                with history.running("changed", job):
                    self.entries.append(job)

    app.Account = app.service.actor(name="Account")(Account)
