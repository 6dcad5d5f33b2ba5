"""Programs that fork after they have used the blocking API. See also tests/service/blocking/test_web_servers.py."""

from __future__ import annotations

from textwrap import dedent

import pytest

from .programs import Programs

pytestmark = pytest.mark.system

PREAMBLE = """
import multiprocessing, threading, time
from fogactors import Service

shop = Service("shop")

@shop.task
def double(n: int) -> int:
    return 2 * n

def use_service():
    assert shop.blocking.submit(double, 2).result(timeout=10) == 4

def in_fork(function):
    child = multiprocessing.get_context("fork").Process(target=function)
    child.start()
    child.join(20)
    child.kill()
    assert child.exitcode == 0, child.exitcode
"""


def run(programs: Programs, text: str) -> None:
    program = programs.start(PREAMBLE + dedent(text))
    assert program.end() == 0, program.said


@pytest.mark.usefixtures("in_memory")
def test_in_process_service_works_in_parent_and_child(programs: Programs):
    run(programs, "use_service(); in_fork(use_service); use_service()")


@pytest.mark.usefixtures("in_memory")
def test_process_forked_by_task_can_wait_for_result(programs: Programs):
    run(
        programs,
        """
        @shop.task(retry=0)
        def forks() -> None:
            in_fork(use_service)

        shop.blocking.submit(forks).result(timeout=25)
        """,
    )


def test_child_does_not_inherit_lock_that_event_loop_holds(programs: Programs):
    run(
        programs,
        """
        import os
        from fogactors.service.blocking.loop import current

        lock, locked, forking = threading.Lock(), threading.Event(), threading.Event()

        async def hold():
            with lock:
                locked.set()
                forking.wait()
                time.sleep(1.5)  # The imports of a first connection can take this long.

        current().start(hold)
        locked.wait()
        os.register_at_fork(before=forking.set)
        in_fork(lock.acquire)
        """,
    )


@pytest.mark.slow
@pytest.mark.usefixtures("in_memory")
def test_child_connects_while_thread_in_parent_is_connecting(programs: Programs):
    run(
        programs,
        """
        import anyio, os

        parent, opening, forked = os.getpid(), threading.Event(), threading.Event()

        @shop.resource
        async def slow():
            opening.set()
            while os.getpid() == parent and not forked.is_set():
                await anyio.sleep(0.01)
            yield

        threading.Thread(target=shop.blocking.connect).start()
        opening.wait()
        try:
            in_fork(use_service)
        finally:
            forked.set()
        use_service()
        """,
    )
