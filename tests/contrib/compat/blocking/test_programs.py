"""Signals, exits and forks in user programs that run as subprocesses.

These tests use the in-process embedded broker. See `test_faults.py` for tests with RabbitMQ.
"""

from __future__ import annotations

import signal

import pytest

from tests.support.errors import Mentions

from .programs import Programs

pytestmark = pytest.mark.system

CONSUMER = """
    import time
    from fogactors.contrib.compat.blocking import EventBus

    def handle(event):
        print("begun", flush=True)
        time.sleep(event.data)
        print("done", flush=True)

    bus = EventBus("memory://", source="audit-service")
    bus.connect()
    bus.subscribe("#", handle, group="audit")
    bus.publish("a.b", {seconds})
    bus.start_consuming()
    print("over", flush=True)
"""

SERVER = """
    import threading, time
    from fogactors.errors import NoSuchService
    from fogactors.contrib.compat.blocking import RPCClient, RPCServer

    def handle(request):
        print("begun", flush=True)
        time.sleep(request)
        print("done", flush=True)
        return "an answer"

    server = RPCServer("memory://", "math.rpc")
    server.connect()
    server.register_handler(handle)

    def call():
        with RPCClient("memory://") as client:
            while True:
                try:
                    print(client.call("math.rpc", {seconds}), flush=True)
                    return
                except NoSuchService:
                    time.sleep(0.01)

    caller = threading.Thread(target=call)
    caller.start()
    server.start()
    caller.join()  # a line is two writes: those of two threads could get into one another
    print("over", flush=True)
"""


def text(program: str, seconds: float) -> str:
    return program.replace("{seconds}", str(seconds))


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT])
@pytest.mark.parametrize("program", [CONSUMER, SERVER])
def test_signal_lets_running_handler_finish_and_exits_with_0(programs: Programs, program: str, number: signal.Signals):
    """As in the guide, the program does not call `disconnect()`."""
    started = programs.start(text(program, 0.5))
    started.until("begun")
    started.signal(number)
    assert started.end() == 0, started.said
    expected = ["begun", "done", "an answer", "over"] if program is SERVER else ["begun", "done", "over"]
    assert sorted(started.lines) == sorted(expected)
    assert started.lines.index("over") > started.lines.index("done")


@pytest.mark.parametrize(("number", "code"), [(signal.SIGTERM, 143), (signal.SIGINT, 130)])
def test_second_signal_exits_immediately(programs: Programs, number: signal.Signals, code: int):
    started = programs.start("import logging; logging.basicConfig(level='INFO')\n" + DEDENTED_LONG)
    started.until("begun")
    started.signal(number)
    started.until("stopping: SIG")
    # A repeat of the same signal within 0.2 s does not count as a second signal.
    while started.process.poll() is None:
        started.signal(number)
        try:
            started.end(timeout=0.3)
        except AssertionError:
            continue
    assert started.end() == code
    assert started.said == Mentions("signal")
    assert "done" not in started.lines


DEDENTED_LONG = """
import time
from fogactors.contrib.compat.blocking import EventBus

def handle(event):
    print("begun", flush=True)
    time.sleep(60)
    print("done", flush=True)

with EventBus("memory://", source="audit-service") as bus:
    bus.subscribe("#", handle, group="audit")
    bus.publish("a.b")
    bus.start_consuming()
"""


@pytest.mark.slow
def test_exit_waits_at_most_ten_seconds_for_hung_handler(programs: Programs):
    started = programs.start(DEDENTED_LONG)
    started.until("begun")
    started.signal(signal.SIGTERM)
    assert started.end(timeout=25) == 0
    assert "done" not in started.lines


def test_program_without_disconnect_exits_after_handlers_finish(programs: Programs):
    started = programs.start(
        """
        import threading, time
        from fogactors.contrib.compat.blocking import EventBus, RPCClient

        entered = threading.Event()

        def handle(event):
            entered.set()
            time.sleep(0.5)
            print("done", flush=True)

        client = RPCClient("memory://")
        client.connect()
        bus = EventBus("memory://", source="audit-service")
        bus.connect()
        bus.subscribe("#", handle, group="audit")
        bus.publish("a.b")
        assert entered.wait(10)
        """
    )
    assert started.end() == 0, started.said
    assert started.lines == ["done"]


def test_wait_in_background_thread_returns_when_main_thread_exits(programs: Programs):
    started = programs.start(
        """
        import threading
        from fogactors.contrib.compat.blocking import EventBus

        bus = EventBus("memory://", source="audit-service")
        bus.connect()
        bus.subscribe("#", print)
        threading.Thread(target=bus.start_consuming).start()
        print("begun", flush=True)
        """
    )
    assert started.end() == 0, started.said


def test_forked_process_uses_separate_connection(programs: Programs):
    started = programs.start(
        """
        import gc, os, sys, threading
        from fogactors.contrib.compat.blocking import EventBus

        heard = threading.Event()
        bus = EventBus("memory://", source="shop")
        bus.connect()
        bus.subscribe("#", lambda event: heard.set(), group="audit")
        child = os.fork()
        if child == 0:
            assert not bus.is_connected
            bus.disconnect()  # not its own
            bus.connect()
            got = threading.Event()
            bus.subscribe("#", lambda event: got.set())
            bus.publish("a.b")
            assert got.wait(10)
            gc.collect()
            print("child", flush=True)
            sys.exit(7)  # with all that is done at the end of a program
        _, status = os.waitpid(child, 0)
        assert os.waitstatus_to_exitcode(status) == 7
        assert not heard.is_set()
        bus.publish("a.b")
        assert heard.wait(10)
        bus.disconnect()
        print("parent", flush=True)
        """
    )
    code = started.end()
    assert code == 0, started.said
    assert started.lines == ["child", "parent"]


def test_process_forked_by_handler_can_be_stopped_by_signals(programs: Programs):
    started = programs.start(
        """
        import os, signal, time
        from fogactors.contrib.compat.blocking import EventBus

        def handle(event):
            reads, writes = os.pipe()
            child = os.fork()
            if child == 0:
                os.write(writes, b"x")  # before that Python forgets what it is sent
                time.sleep(60)
                os._exit(9)
            os.read(reads, 1)
            os.kill(child, signal.SIGTERM)
            print(os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]), flush=True)
            bus.stop()

        with EventBus("memory://", source="shop") as bus:
            bus.subscribe("#", handle, group="audit", time_limit=20)
            bus.publish("a.b")
            bus.start_consuming()
        """
    )
    assert started.end() == 0, started.said
    assert started.lines == ["-15"]


def test_calls_fail_after_loop_thread_dies_until_connect_is_called(programs: Programs):
    started = programs.start(
        """
        import asyncio, threading, time
        import anyio
        from fogactors.errors import BusUnavailable
        from fogactors.contrib.compat.blocking import EventBus, RPCServer
        from fogactors.service.blocking.loop import current

        def die():
            raise SystemExit("as a test asked")

        async def kill():
            asyncio.get_running_loop().call_soon(die)
            await anyio.sleep_forever()

        def says(call):
            try:
                call()
            except BusUnavailable as error:
                print(error, flush=True)

        bus = EventBus("memory://", source="shop")
        server = RPCServer("memory://", "math.rpc")
        server.register_handler(repr)
        bus.connect()
        server.connect()
        bus.subscribe("#", print, group="audit")
        waiting = [threading.Thread(target=says, args=[each]) for each in (bus.start_consuming, server.start)]
        for each in waiting:
            each.start()
        while not (bus._waits and server._waits):
            time.sleep(0.01)
        loop = current()
        says(lambda: loop.call(kill))
        for each in waiting:
            each.join()
        assert not loop.is_alive and not bus.is_connected and not server.is_connected
        says(lambda: bus.publish("a.b"))
        says(lambda: loop.call(anyio.sleep, 1))
        server.disconnect()
        heard = threading.Event()
        bus.connect()  # without a disconnect() before
        bus.subscribe("#", lambda event: heard.set())
        bus.publish("a.b")
        assert heard.wait(10)
        bus.disconnect()
        print("over", flush=True)
        """
    )
    assert started.end(timeout=10) == 0, started.said
    said = started.said  # Search the whole output, because lines from different threads can interleave.
    assert said.count("the event loop stopped unexpectedly, which closes all connections") == 1
    assert said.count("the event loop has stopped") == 5, said
    assert said == Mentions("EventBus", "shop", "connect()")
    assert "over" in said


RUN = """
    import sys
    from fogactors.errors import *
    from fogactors.contrib.compat.blocking import EventBus, run

    def main():
        {body}

    run(main)
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("body", "code", "says"),
    [
        ("print('done')", 0, "done"),
        (
            "EventBus('amqp://127.0.0.1:1', connect_timeout_s=0.3).connect()",
            3,
            "program0: 127.0.0.1:1: Connection refused (waited 0.3 s)",
        ),
        ("EventBus('http://localhost').connect()", 2, ("program0", "amqp://")),
        (
            "bus = EventBus('memory://'); bus.disconnect(); bus.publish('a')",
            2,
            ("program0:", "connect()"),
        ),
        ("raise RemoteError('KeyError', 'tin')", 1, "program0: KeyError: tin"),
        ("raise KeyboardInterrupt", 130, ""),
    ],
)
def test_run_exits_with_one_line_error_and_exit_code(programs: Programs, body: str, code: int, says: str):
    started = programs.start(RUN.replace("{body}", body))
    assert started.end() == code, started.said
    assert len(started.lines) == (1 if says else 0), started.said
    assert started.said == Mentions(says)


def test_run_prints_traceback_for_unexpected_error(programs: Programs):
    started = programs.start(RUN.replace("{body}", "raise ValueError('a bug')"))
    assert started.end() == 1
    assert "Traceback" in started.said
