"""Test graceful executor shutdown, with a real broker and real processes.

Whether a requeue is counted depends on the broker version. RabbitMQ 4.0 counts every requeued delivery, even after a
graceful shutdown.
"""

from __future__ import annotations

import time
from datetime import datetime, timedelta
from typing import Any

import anyio
import msgspec
import pytest
from msgspec import Raw

from fogactors.tasks.client.submitter import Handle, Submitter
from fogactors.tasks.executor.crashes import CRASHES_ALLOWED
from fogactors.wire.topology import DLQ
from tests.support.fog import Command, Fog, apply_topology, connected, own_vhost, submitting
from tests.support.own import wait_consumers
from tests.support.polling import eventually

pytestmark = [pytest.mark.services, pytest.mark.versions, pytest.mark.asyncio]

ELSEWHERE_S = 5.0
DRAIN_S = 3.0
ENDED_S = 10.0
"""Extra time after the drain for cancelled tasks to finish and the process to exit."""


@pytest.fixture
def services(shared_services):
    """Provide a separate virtual host for each test, so that leftover tasks do not affect the next test."""
    with own_vhost(shared_services) as own:
        anyio.run(apply_topology, own)
        yield own


@pytest.fixture
def executor(fog: Fog):
    """Provide a function that starts an executor with a given node name."""

    async def start(node: str, drain_s: float = DRAIN_S) -> Command:
        return await fog.executor(NODE__NAME=node, EXECUTOR__DRAIN_S=f"{drain_s:g}", LOG__LEVEL="debug")

    return start


async def submit(submitter: Submitter, fog: Fog, task: str, **args: Any) -> Handle[Any]:
    return await submitter.submit_raw(
        f"{fog.module}.{task}", Raw(msgspec.json.encode(args, enc_hook=str)), tier="light"
    )


def at(line: dict[str, Any]) -> datetime:
    return datetime.fromisoformat(line["ts"])


def runs(command: Command, handle: Handle[Any]) -> list[dict[str, Any]]:
    return [line for line in command.logged("TaskStarted") if line["message_id"] == handle.id]


@pytest.mark.also_up
async def test_drain_finishes_short_tasks_and_moves_others_to_another_executor(fog, executor, tmp_path):
    leaving = await executor("leaving")
    go, soon = tmp_path / "go", tmp_path / "soon"
    async with submitting(fog.services) as submitter:
        marks = [tmp_path / f"holds {n}" for n in range(4)]
        fit = [await submit(submitter, fog, "hold", mark=mark, until=soon) for mark in marks[:2]]
        held = [await submit(submitter, fog, "hold", mark=mark, until=go) for mark in marks[2:]]
        await eventually(lambda: all(mark.exists() for mark in marks), f"all slots are taken, by {leaving}")
        load = [await submit(submitter, fog, "append", path=tmp_path / "load", line=f"{n}") for n in range(20)]
        staying = await executor("staying")

        began = time.monotonic()
        leaving.process.terminate()
        await wait_consumers(fog.services, "tasks.low_priority", 1)  # The drain has begun.
        soon.touch()
        late = [await submit(submitter, fog, "append", path=tmp_path / "late", line=f"{n}") for n in range(20)]
        assert (await leaving.wait(DRAIN_S + ENDED_S)).code == 0, leaving
        assert DRAIN_S < time.monotonic() - began < DRAIN_S + ENDED_S
        assert not {line.get("message_id") for line in leaving.log} & {handle.id for handle in late}

        for handle in fit:
            outcome = await handle.outcome(1)
            assert (outcome.worker, outcome.attempts, len(runs(staying, handle))) == ("leaving/light", 1, 0)
        gave_back = {line["message_id"]: line for line in leaving.logged("TaskRequeued")}
        assert {handle.id for handle in held} == gave_back.keys()
        for id_, line in gave_back.items():
            handle = submitter.results.handle(id_)
            await eventually(
                lambda handle=handle: bool(runs(staying, handle)), f"{id_} starts on {staying}", ELSEWHERE_S
            )
            assert at(runs(staying, handle)[0]) - at(line) < timedelta(seconds=ELSEWHERE_S)
        go.touch()
        for handle in (*held, *load, *late):
            outcome = await handle.outcome(ELSEWHERE_S)
            assert (outcome.state, outcome.worker, outcome.attempts) == ("succeeded", "staying/light", 1)


async def test_repeated_requeues_do_not_count_as_attempts(fog, executor, tmp_path):
    mark, go = tmp_path / "mark", tmp_path / "go"
    async with submitting(fog.services) as submitter, connected(fog.services) as bus:
        now = await executor("n0", 0.1)
        handle = await submit(submitter, fog, "hold", mark=mark, until=go)
        for number in range(CRASHES_ALLOWED + 2):
            await eventually(mark.exists, f"it runs in {now}")
            following = await executor(f"n{number + 1}", 0.1)
            mark.unlink()
            assert (await now.stop()).code == 0
            assert [line["message_id"] for line in now.logged("TaskRequeued")] == [handle.id]
            now = following
        await eventually(mark.exists, f"it runs in {now}")
        assert [line["attempt"] for line in runs(now, handle)] == [1]
        go.touch()
        outcome = await handle.outcome(5)
        assert (outcome.state, outcome.attempts) == ("succeeded", 1)
        assert (await bus.inspect(DLQ)).ready == 0


async def test_drain_command_behaves_like_signal(fog, executor, tmp_path):
    leaving = await executor("leaving", 0.1)
    mark, go = tmp_path / "mark", tmp_path / "go"
    async with submitting(fog.services) as submitter:
        handle = await submit(submitter, fog, "hold", mark=mark, until=go)
        await eventually(mark.exists, f"it runs in {leaving}")
        staying = await executor("staying")
        assert (await fog.run("drain", "leaving")).code == 0
        assert (await leaving.wait()).code == 0, leaving
        await eventually(lambda: bool(runs(staying, handle)), f"it starts on {staying}", ELSEWHERE_S)
        go.touch()
        outcome = await handle.outcome(5)
        assert (outcome.state, outcome.worker, outcome.attempts) == ("succeeded", "staying/light", 1)
