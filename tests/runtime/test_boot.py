"""Each error is reported as a one-line message and an exit code."""

from __future__ import annotations

import asyncio
import gc
import socket
import sys
from contextlib import asynccontextmanager

import anyio
import pytest
from msgspec.structs import replace

from fogactors.errors import (
    AccessRefused,
    BusUnavailable,
    ConfigError,
    QueueMissing,
    RestartIntensityExceeded,
    StartFailed,
    StoppedAtBoot,
    TaskArgumentError,
)
from fogactors.runtime.boot import START_RETRY_S, exit_code, report, retry_start, run
from fogactors.runtime.config.settings import Settings
from fogactors.runtime.connect import connect, wait_for_servers
from fogactors.testing import run_virtual
from fogactors.wire import Topology
from tests.support.errors import Mentions


def caused(error: Exception, by: Exception) -> Exception:
    error.__cause__ = by
    return error


@pytest.mark.parametrize(
    ("error", "code"),
    [
        (ConfigError("x"), 2),
        (TaskArgumentError("x"), 2),
        (AccessRefused("x"), 2),
        (QueueMissing("x"), 2),
        (BusUnavailable("x"), 3),
        (caused(StartFailed("the link"), BusUnavailable("x")), 3),
        (RestartIntensityExceeded("x"), 4),
        (caused(RestartIntensityExceeded("x"), BusUnavailable("y")), 4),
        (ExceptionGroup("", [ExceptionGroup("", [RestartIntensityExceeded("x")])]), 4),
        (StoppedAtBoot(), 0),
        (ValueError("x"), 1),
    ],
)
def test_errors_map_to_exit_codes(error, code):
    assert exit_code(error) == code


def test_errors_are_deduplicated_and_bugs_suggest_debug_option(capsys):
    twice = ExceptionGroup("", [ConfigError("no such tier"), ConfigError("no such tier"), ZeroDivisionError("oh")])
    report(twice, debug=False)
    assert capsys.readouterr().err.splitlines() == [
        "fogactors: no such tier",
        "fogactors: ZeroDivisionError: oh",
        Mentions("fogactors:", "--debug"),
    ]


@pytest.mark.asyncio
async def test_stop_interrupts_wait_for_broker():
    bus = replace(Settings().bus, url="amqp://nobody:x@127.0.0.1:1/x", boot_wait_s=60.0)
    settings = replace(Settings(), bus=bus, store=replace(Settings().store, url="redis://127.0.0.1:1/0"))
    stop = anyio.Event()
    with anyio.fail_after(10):
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(stop_soon, stop)
            with pytest.raises(StoppedAtBoot):
                async with connect(settings, "boot") as clients:
                    await wait_for_servers(clients, Topology(), stop)


@pytest.mark.parametrize(
    ("cause", "starts"), [(BusUnavailable("reset"), 3), (AccessRefused("wrong password"), 1)], ids=["outage", "login"]
)
def test_startup_is_retried_after_broker_outage_but_not_rejected_login(cause, starts):
    errors = []

    @asynccontextmanager
    async def start():
        errors.append(caused(StartFailed("the link"), cause))
        raise errors[-1]
        yield

    async def scenario():
        with pytest.raises(StartFailed):
            async with retry_start(start, 1.5 * START_RETRY_S):
                pass

    run_virtual(scenario)
    assert len(errors) == starts


async def stop_soon(stop: anyio.Event) -> None:
    await anyio.wait_all_tasks_blocked()
    stop.set()


@pytest.mark.parametrize(
    ("error", "told"),
    [
        (socket.gaierror(-3, "Temporary failure in name resolution"), False),
        (ConnectionResetError(104, "Connection reset by peer"), False),
        (ValueError("x"), True),
    ],
)
def test_error_of_abandoned_connection_is_not_logged(error, told, caplog):
    async def main() -> int:
        asyncio.get_running_loop().create_future().set_exception(error)
        gc.collect()
        return 0

    assert run(main) == 0
    assert bool(caplog.records) is told


def test_connection_error_raised_by_a_forgotten_task_is_logged(caplog):
    async def fail() -> None:
        raise ConnectionResetError(104, "Connection reset by peer")

    async def main() -> int:
        await asyncio.wait([asyncio.create_task(fail())])
        gc.collect()
        return 0

    assert run(main) == 0
    assert "Connection reset by peer" in caplog.text


def test_exit_in_a_child_task_is_raised_to_the_task_that_awaits_it():
    async def leave() -> None:
        raise SystemExit(3)

    async def main() -> int:
        with pytest.raises(SystemExit):
            await asyncio.gather(leave())
        return 0

    assert run(main) == 0


def test_exit_in_a_callback_ends_the_program():
    async def main() -> int:
        asyncio.get_running_loop().call_soon(sys.exit, 3)
        await asyncio.sleep(1)
        return 0

    with pytest.raises(SystemExit):
        run(main)


def test_exit_in_the_main_task_ends_the_program():
    async def main() -> int:
        raise SystemExit(3)

    with pytest.raises(SystemExit):
        run(main)
