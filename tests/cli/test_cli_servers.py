"""Test the output and exit codes of commands that run against real RabbitMQ and Redis."""

from __future__ import annotations

import json
import socket
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace

import pytest

from tests.support.errors import Mentions
from tests.support.fog import Services, connected
from tests.support.own import wait_consumers
from tests.support.polling import eventually

pytestmark = pytest.mark.services


@pytest.mark.asyncio
async def test_drain_finishes_running_tasks_and_starts_no_others(fog, tmp_path):
    mark, go_on = tmp_path / "mark", tmp_path / "go_on"
    executor = await fog.executor(TIERS__LIGHT__SLOTS="1")
    first = fog.start_submit("hold", f"mark={mark}", f"until={go_on}")
    await eventually(mark.exists, "the first task runs")
    others = [fog.start_submit("add", f"a={n}") for n in range(3)]
    async with connected(fog.services) as bus:
        await eventually(lambda: depth(bus, "tasks.normal", 3), "all three wait in the broker")
    executor.process.terminate()
    await wait_consumers(fog.services, "tasks.low_priority", 0)  # The drain has begun.
    go_on.touch()
    assert (await executor.wait()).code == 0
    assert (await first.wait()).out == '"done"\n'
    async with connected(fog.services) as bus:
        assert await depth(bus, "tasks.normal", 3)
    await fog.executor()
    assert [(await other.wait()).out for other in others] == ["1\n", "2\n", "3\n"]


async def depth(bus, queue: str, ready: int) -> bool:
    return (await bus.inspect(queue)).ready == ready


@pytest.mark.slow
@pytest.mark.asyncio
async def test_failed_task_exits_1_with_error_type_and_message(fog):
    await fog.executor()
    done = await fog.submit("fails", 'text="broken pump"')
    assert (done.code, done.out) == (1, "")
    assert done.err == f"fogactors: {fog.module}.fails failed after 1 attempt: ValueError: broken pump\n"


@pytest.mark.asyncio
async def test_unknown_task_fails_immediately_with_its_name(fog):
    await fog.executor()
    done = await fog.submit("nope")
    assert done.code == 1
    assert done.err == Mentions(f"{fog.module}.nope", "failed", 0, "UnknownTask")
    assert len(done.err.splitlines()) == 1


@pytest.mark.parametrize("words", [["nodes"], ["run", "dlq-reaper"]])
def test_rabbitmq_url_without_store_url_is_rejected(command, services, words):
    done = command(*words, services=Services("", services.management_url), URL=services.amqp_url)
    assert done.code == 2
    assert done.err == Mentions("FOGACTORS_STORE__URL")
    assert len(done.err.splitlines()) == 1


def test_submit_rejects_unknown_task_unless_tier_is_given(command, services):
    done = command("submit", "somebody.elses", services=services)
    assert (done.code, len(done.err.splitlines())) == (2, 1)
    assert done.err == Mentions("somebody.elses", "--import", "--tier")


@pytest.mark.slow
@pytest.mark.asyncio
async def test_submit_times_out_without_executor(fog):
    done = await fog.submit("heavy", "value=1", "--tier", "heavy", "--timeout", "1")
    assert done.code == 1
    assert len(done.said) == 1
    assert done.err == Mentions("result", "1 s")
    await fog.executor("heavy")  # the task has stayed in its queue
    async with connected(fog.services) as bus:
        await eventually(lambda: depth(bus, "tasks.normal.heavy", 0), "somebody who takes it")


@pytest.mark.asyncio
async def test_demo_can_use_running_workers(fog):
    fog.start("run", "tier-executor", "--tier", "heavy", "--import", "fogactors.cli.demo.work")
    done = await fog.run("demo", "--no-workers", "--limit", "10", "--json", timeout=120)
    assert done.code == 0, done.err
    report = json.loads(done.out)
    assert (report["verified"], report["recoveries"]) == (report["tasks"], [])


# -- exit codes


def refused(command, services: Services, *, code: int = 2, **env: str) -> str:
    """Return the one-line error that `run` prints."""
    done = command("run", "dlq-reaper", services=services, **env)
    assert (done.code, done.out, len(done.err.splitlines())) == (code, "", 1), done.err
    assert done.err.startswith("fogactors: ")
    return done.err


def test_wrong_password_is_reported(command, services):
    line = refused(command, services.as_user("fogadmin", "wrong-secret"))
    assert line == Mentions(services.address, "fogadmin", "password")
    assert "wrong-secret" not in line


def test_wrong_virtual_host_is_reported(command, services):
    line = refused(command, services.in_vhost("/nope"))
    assert line == Mentions(services.address, "/nope")


def test_tls_connection_to_plaintext_port_is_reported(command, services):
    line = refused(command, replace(services, amqp_url=services.amqp_url.replace("amqp://", "amqps://")))
    assert line == Mentions("TLS")


@contextmanager
def speaker(greeting: bytes) -> Iterator[int]:
    """Provide the port of a server that replies to any input with these bytes."""
    with socket.create_server(("127.0.0.1", 0)) as server:

        def serve() -> None:
            while True:
                try:
                    peer, _ = server.accept()
                except OSError:
                    return
                with peer:
                    peer.recv(8)
                    peer.sendall(greeting)

        thread = threading.Thread(target=serve)
        thread.start()
        try:
            yield server.getsockname()[1]
        finally:
            server.shutdown(socket.SHUT_RDWR)
            thread.join()


GREETINGS = {
    "http": b"HTTP/1.1 400 Bad Request\r\n\r\n",
    "redis": b"-ERR unknown command 'AMQP'\r\n",
    "tls": bytes.fromhex("15 03 01 00 02 02 46"),  # a TLS protocol_version alert
    "amqp 1.0": b"AMQP\0\1\0\0",
}


@pytest.mark.parametrize("greeting", GREETINGS.values(), ids=GREETINGS)
def test_non_amqp_server_is_reported(command, services, greeting):
    with speaker(greeting) as port:
        line = refused(command, replace(services, amqp_url=f"amqp://a:b@127.0.0.1:{port}/x"))
    assert line == Mentions(f"127.0.0.1:{port}", "AMQP 0-9-1")


def test_unreachable_broker_exits_3_after_boot_wait(command, services):
    with socket.create_server(("127.0.0.1", 0)) as taken:
        port = taken.getsockname()[1]
    nowhere = replace(services, amqp_url=f"amqp://a:b@127.0.0.1:{port}/x")
    line = refused(command, nowhere, code=3, BUS__BOOT_WAIT_S="1")
    assert f"127.0.0.1:{port}" in line
    assert "(waited 1 s; see [bus] boot_wait_s)" in line


def test_missing_topology_is_reported_with_fix(command, bare):
    line = refused(command, bare)
    assert line == Mentions("tasks.direct")
    assert "run `fogactors topology apply`" in line


def test_wrong_redis_password_is_reported(command, services):
    line = refused(command, replace(services, redis_url=services.redis_url.replace("@", "-wrong@")))
    assert line == Mentions("Redis", "password")
    assert "-wrong" not in line
