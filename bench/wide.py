"""Time every feature through every interface, with small and large inputs, against a plain task in the same run.

    make bench BENCH=wide [ARGS="--up chain file"]

Words select the rows that contain them. With `--up`, the benchmark uses `fogactors up` instead of RabbitMQ and Redis.
The worker has its default options, and `bench/rivals/wide_app.py` defines the work.

* One at a time: The median time from a blocking submission to its result, or of a command or a console page.
* Loop: A synchronous client submits the work one at a time, and then reads the results.
* Bulk: The client calls `submit_many`, and then `results`.
* Callers: 100 asynchronous callers each submit work and await its result, repeatedly.
* CPU: The CPU time of the whole machine, including the servers, per item of the callers.
"""

import argparse
import asyncio
import os
import socket
import statistics
import subprocess
import sys
import tempfile
import time
import uuid
from collections.abc import Awaitable, Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from urllib.request import HTTPCookieProcessor, build_opener

import psutil
from compare import DEADLINE_S, HERE, apply_topology, environment
from up import running

sys.path.append(str(HERE / "rivals"))

from wide_app import LARGE, MESSAGES, SMALL, app, plain

SINGLE = 60
LOOP = 400
BULK = 1000
CALLERS = 100
COMMANDS = ("--help", "status", "queues", "nodes", "task list", "dlq list", "submit plain 1 --service wide_app:app")
PAGES = ("/", "/tasks", "/queues", "/workers", "/limits", "/letters", "/timeline")
HEADER = """\
| | One at a time (ms) | Loop (per s) | Bulk (per s) | Callers (per s) | CPU (ms) |
|---|---:|---:|---:|---:|---:|"""

Figures = tuple[float | None, ...]


def median_ms(action: Callable[[], object], count: int) -> float:
    action()  # Connect, import and load the scripts.
    times = []
    for _ in range(count):
        started = time.perf_counter()
        action()
        times.append(time.perf_counter() - started)
    return statistics.median(times) * 1000


def per_s(action: Callable[[], object], count: int) -> float:
    started = time.perf_counter()
    action()
    return count / (time.perf_counter() - started)


def machine_cpu_s() -> float:
    times = psutil.cpu_times()
    return times.user + times.nice + times.system


async def with_callers(operation: Callable[[], Awaitable[object]]) -> tuple[float, float]:
    """Return the operations per second, and the CPU milliseconds of each."""

    async def caller() -> None:
        for _ in range(BULK // CALLERS):
            await operation()

    async with app:
        await operation()
        started, before_s = time.perf_counter(), machine_cpu_s()
        await asyncio.gather(*(caller() for _ in range(CALLERS)))
        return BULK / (time.perf_counter() - started), (machine_cpu_s() - before_s) * 1000 / BULK


def run_one(create) -> None:
    app.blocking.submit(create()).result(timeout=DEADLINE_S)


def measure_small(create) -> Figures:
    def loop() -> None:
        for handle in [app.blocking.submit(create()) for _ in range(LOOP)]:
            handle.result(timeout=DEADLINE_S)

    def bulk() -> None:
        app.blocking.results(app.blocking.submit_many(create() for _ in range(BULK)), timeout=DEADLINE_S)

    async def call() -> None:
        await (await app.submit(create())).result(timeout=DEADLINE_S)

    single_ms = median_ms(partial(run_one, create), SINGLE)
    return single_ms, per_s(loop, LOOP), per_s(bulk, BULK), *asyncio.run(with_callers(call))


def measure_message(blocking, awaited) -> Figures:
    return median_ms(blocking, SINGLE), None, None, *asyncio.run(with_callers(awaited))


def measure_once(action: Callable[[], object], count: int = 3) -> Figures:
    return (median_ms(action, count), None, None, None, None)


def run_command(command: str) -> None:
    subprocess.run([sys.executable, "-m", "fogactors", *command.split()], capture_output=True, check=False)


def rows(console: str) -> Iterator[tuple[str, Callable[[], Figures]]]:
    """Yield the name of each row, and the function that measures it."""
    for name, create in SMALL.items():
        yield name, partial(measure_small, create)
    for name, forms in MESSAGES.items():
        yield name, partial(measure_message, *forms)
    for name, create in LARGE.items():
        yield name, partial(measure_once, partial(run_one, create))
    yield "Status of an unknown task", partial(measure_once, app.blocking.handle(str(uuid.uuid4())).status)
    for command in COMMANDS:
        yield f"`fogactors {command.partition(' --service')[0]}`", partial(measure_once, partial(run_command, command))

    browser = build_opener(HTTPCookieProcessor())

    def load(path: str) -> None:
        with browser.open(f"{console}{path}?token={os.environ['FOGACTORS_CONSOLE__TOKEN']}") as response:
            response.read()

    for path in PAGES:
        yield f"Console `{path}`", partial(measure_once, partial(load, path))


@contextmanager
def deployment(*, uses_up: bool) -> Iterator[str]:
    """Run the worker, the reaper and the console, and yield the console's URL."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        port = listener.getsockname()[1]
    worker = ("wide_app:app", "--provides", "npu=0,1")
    with ExitStack() as stack:
        folder = stack.enter_context(tempfile.TemporaryDirectory())
        os.environ["PYTHONPATH"] = os.pathsep.join(sys.path)
        os.environ["XDG_DATA_HOME"] = f"{folder}/data"
        os.environ["FOGACTORS_RUNTIME_DIR"] = f"{folder}/run"
        os.environ["FOGACTORS_CACHE_DIR"] = f"{folder}/cache"
        os.environ["FOGACTORS_CONSOLE__PORT"] = str(port)
        os.environ["FOGACTORS_CONSOLE__TOKEN"] = uuid.uuid4().hex
        os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
        if uses_up:
            stack.enter_context(running("up", *worker, until="worker-bench-wide is up"))
        else:
            os.environ |= {name: value for name, value in environment().items() if name.startswith("FOGACTORS_")}
            os.environ["FOGACTORS_BUS__MANAGEMENT_URL"] = os.environ["FOGACTORS_TEST_MANAGEMENT_URL"]
            apply_topology()
            stack.enter_context(running("run", "dlq-reaper", until="is up"))
            stack.enter_context(running("run", "console", until="is up"))
            stack.enter_context(running("worker", *worker, until="worker-bench-wide is up"))
        stack.callback(app.blocking.disconnect)
        app.blocking.results(app.blocking.submit_many([plain.call(0)] * BULK), timeout=DEADLINE_S)
        yield f"http://127.0.0.1:{port}"


def format_figure(figure: float | None) -> str:
    if figure is None:
        return ""
    return f"{figure:,.1f}" if figure < 100 else f"{figure:,.0f}"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("words", nargs="*", help="measure only the rows that contain one of these words")
    parser.add_argument("--up", action="store_true", help="use `fogactors up` instead of RabbitMQ and Redis")
    options = parser.parse_args()
    with deployment(uses_up=options.up) as console:
        print(HEADER)
        for name, measure in rows(console):
            if not options.words or any(word.lower() in name.lower() for word in options.words):
                print(f"| {name} | {' | '.join(map(format_figure, measure()))} |", flush=True)


if __name__ == "__main__":
    main()
