"""The command-line interface: ``python -m tests.services start | stop | status | fetch | run -- COMMAND``.

Standard output contains only NAME=VALUE lines, so ``eval "$(python -m tests.services status)"`` works in a shell that
exports its assignments (``set -a``). All other output goes to standard error.

The exit code is 0 on success, 1 if `status` finds no running services, 2 if a service is unavailable or fails to start,
and 128 plus the signal number after a signal. `run` exits with the exit code of its command.
"""

import argparse
import os
import shutil
import signal
import sys
from collections.abc import AsyncGenerator, Awaitable, Callable, Mapping, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from functools import partial

import anyio
from anyio.abc import Process

from tests.services.errors import UNAVAILABLE, ServiceFailed, ServiceUnavailable
from tests.services.processes import file_lock
from tests.services.rabbitmq import RabbitMQ
from tests.services.redis_server import RedisServer
from tests.services.replicated import replicated_redis
from tests.services.routes import choose_route
from tests.services.server import Server
from tests.services.state import base_folder, records, sweep

_SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)
_LOCK_S = 1800  # Another process may be building the root filesystem.
_COMMAND_GRACE_S = 30


def main(arguments: Sequence[str] | None = None) -> int:
    options = _parser().parse_args(arguments)
    commands: dict[str, Callable[[argparse.Namespace], Awaitable[int]]] = {
        "start": _start,
        "stop": _stop,
        "status": _status,
        "fetch": _fetch,
        "run": _run,
    }
    code = 2
    try:
        code = anyio.run(commands[options.command], options)
    except* (ServiceUnavailable, ServiceFailed, TimeoutError) as failures:
        _say(str(_first(failures)))
    return code


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(prog="python -m tests.services", description="A real RabbitMQ and a real Redis")
    commands = parser.add_subparsers(dest="command", required=True)
    helps = {
        "start": "start services and leave them running",
        "run": "run a command beside services of its own",
        "fetch": "download services without starting them",
    }
    for name, text in helps.items():
        command = commands.add_parser(name, help=text, description=f"{text}; both services if none is named")
        command.add_argument(
            "--rabbitmq", metavar="VERSION", nargs="?", const=_default_version(), help="4.3 or 4.0 ($RABBITMQ, or 4.3)"
        )
        command.add_argument("--redis", action="store_true")
        if name == "run":
            command.add_argument("--replicated", action="store_true", help="run Redis with replicas and Redis Sentinel")
            command.add_argument("program", nargs="+", metavar="COMMAND", help="after --")
    commands.add_parser("stop", help="stop what `start` left running, and what a killed program left behind")
    commands.add_parser("status", help="print the URLs of what runs")
    return parser


async def _start(options: argparse.Namespace) -> int:
    async with _cancelled_by_signals() as received, file_lock(base_folder() / "lock", _LOCK_S):
        await sweep()
        running = {record.release: record for record in records() if record.kept and record.running.alive()}
        wanted = _wanted(options, os.environ, kept=True)
        async with AsyncExitStack() as stack:
            fresh = [server for server in wanted if server.release.name not in running]
            await _start_all(fresh, stack)
            stack.pop_all()  # All servers have started, so leave them running.
        for server in wanted:
            record = running.get(server.release.name)
            _print(server.variables() if record is None else record.variables)
    return _exit_code(received)


async def _stop(options: argparse.Namespace) -> int:
    for name in await sweep():
        _say(f"stopped {name}, which a killed program had left behind")
    for record in records():
        if record.kept:
            await record.stop()
            _say(f"stopped {record.folder.name}")
    return 0


async def _status(options: argparse.Namespace) -> int:
    alive = [record for record in records() if record.kept and record.running.alive()]
    for record in alive:
        _say(f"{record.folder.name}, pid {record.running.pid}")
        _print(record.variables)
    return 0 if alive else 1


async def _fetch(options: argparse.Namespace) -> int:
    for server in _wanted(options, os.environ, kept=False):
        await choose_route(server.release)
    return 0


async def _run(options: argparse.Namespace) -> int:
    async with _cancelled_by_signals() as received, AsyncExitStack() as stack:
        environment = dict(os.environ)
        if options.replicated:
            environment.update((await stack.enter_async_context(replicated_redis())).variables())
        servers = _wanted(options, environment, kept=False)
        try:
            await _start_all(servers, stack)
        except* ServiceUnavailable as failures:
            if os.environ.get("CI", "").lower() == "true":
                raise
            environment[UNAVAILABLE] = str(_first(failures))
            _say(f"without services: {environment[UNAVAILABLE]}")
            servers = []
        for server in servers:
            environment.update(server.variables())
        return await _command(options.program, environment, received)
    return _exit_code(received)


def _wanted(options: argparse.Namespace, environment: Mapping[str, str], *, kept: bool) -> list[Server]:
    """Return the requested servers. For `run`, omit those whose URL is already set in the environment."""
    both = options.rabbitmq is None and not options.redis
    servers: list[Server] = []
    if (options.rabbitmq or both) and (kept or not environment.get("FOGACTORS_TEST_AMQP_URL")):
        servers.append(RabbitMQ(options.rabbitmq or _default_version(), kept=kept))
    if (options.redis or both) and (kept or not environment.get("FOGACTORS_TEST_REDIS_URL")):
        servers.append(RedisServer(kept=kept))
    return servers


async def _start_all(servers: Sequence[Server], stack: AsyncExitStack) -> None:
    async with anyio.create_task_group() as group:
        for server in servers:
            stack.push_async_callback(partial(_stop_shielded, server))
            group.start_soon(_start_one, server)


async def _start_one(server: Server) -> None:
    boot = await server.start()
    _say(f"{server.release.product} {server.version} is ready after {boot.ready_s:.1f} s (pid {server.pid})")


async def _stop_shielded(server: Server) -> None:
    with anyio.CancelScope(shield=True):
        await server.stop(grace_s=0)  # The data is no longer needed.


async def _command(program: Sequence[str], environment: dict[str, str], received: list[signal.Signals]) -> int:
    """Run the command until it exits. After a signal, give it a grace period to stop."""
    # Without this, the command would keep running without its services if this process were killed.
    follow = ("setpriv", "--pdeathsig", "TERM", "--") if shutil.which("setpriv") else ()
    try:
        process = await anyio.open_process((*follow, *program), stdin=None, stdout=None, stderr=None, env=environment)
    except OSError as error:
        _say(f"{program[0]}: {error.strerror}")
        return 127
    try:
        return await process.wait()
    except anyio.get_cancelled_exc_class():
        with anyio.CancelScope(shield=True):
            await _end_command(process, received[0])
        raise


async def _end_command(process: Process, number: signal.Signals) -> None:
    # Ctrl-C in a terminal also reaches the command, and a second SIGINT would interrupt its cleanup.
    if not (number == signal.SIGINT and sys.stdin.isatty()):
        with suppress(ProcessLookupError):  # It may have exited already, for example on the same signal.
            process.send_signal(number)
    with anyio.move_on_after(_COMMAND_GRACE_S):
        await process.wait()
    if process.returncode is None:
        process.kill()
        await process.wait()


@asynccontextmanager
async def _cancelled_by_signals() -> AsyncGenerator[list[signal.Signals]]:
    """Cancel the block on the first signal so that it can clean up. Yield the list of received signals."""
    received: list[signal.Signals] = []

    async def listen(scope: anyio.CancelScope) -> None:
        with anyio.open_signal_receiver(*_SIGNALS) as signals:
            async for number in signals:
                received.append(number)
                scope.cancel()

    async with anyio.create_task_group() as group:
        with anyio.CancelScope() as body:
            group.start_soon(listen, body)
            yield received
        group.cancel_scope.cancel()


def _exit_code(received: list[signal.Signals]) -> int:
    return 128 + received[0] if received else 0


def _first(failures: BaseExceptionGroup[BaseException]) -> BaseException:
    error = failures.exceptions[0]
    return _first(error) if isinstance(error, BaseExceptionGroup) else error


def _default_version() -> str:
    return os.environ.get("RABBITMQ") or "4.3"


def _print(variables: dict[str, str]) -> None:
    for name, value in variables.items():
        sys.stdout.write(f"{name}={value}\n")
    sys.stdout.flush()


def _say(text: str) -> None:
    sys.stderr.write(f"{text}\n")


if __name__ == "__main__":
    sys.exit(main())
