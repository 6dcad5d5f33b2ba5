"""Test a task that kills its executor on every run, alongside fifty well-behaved tasks."""

from __future__ import annotations

import msgspec
import pytest
from msgspec import Raw

from fogactors.errors import WorkerLost
from fogactors.tasks.executor.crashes import CRASHES_ALLOWED
from tests.support.fog import connected, open_store, parked, submitting
from tests.support.polling import eventually

pytestmark = [pytest.mark.services, pytest.mark.versions, pytest.mark.asyncio]

INNOCENTS = 50

POISON = """
import asyncio
import os
import signal
from pathlib import Path

from fogactors import task


@task
async def kill(trace: Path) -> None:
    with trace.open("a") as file:
        file.write("poison\\n")
    await asyncio.sleep(0.1)  # so that others run beside it
    os.kill(os.getpid(), signal.SIGKILL)
"""


def args(**values):
    return Raw(msgspec.json.encode(values))


async def test_only_poison_task_is_dead_lettered(fog):
    (fog.folder / "poison.py").write_text(POISON)
    trace = fog.folder / "trace"
    await fog.role("dlq-reaper")
    async with submitting(fog.services) as submitter, open_store(fog.services) as store, parked(fog.services) as letter:
        poison = await submitter.submit_raw("poison.kill", args(trace=str(trace)), tier="light")
        name = f"{fog.module}.append"
        innocents = [
            await submitter.submit_raw(name, args(path=str(trace), line=f"i{n}", seconds=0.3), tier="light")
            for n in range(INNOCENTS)
        ]

        async def all_have_ended() -> bool:
            return None not in [await store.result(handle.id) for handle in (poison, *innocents)]

        executor = await fog.role("tier-executor", "--tier", "light", "-i", fog.module, "-i", "poison")
        await eventually(all_have_ended, "the end of all tasks", 120)
        deaths = sum("SIGKILL" in str(each) for each in executor.logged("ActorExited"))
        with pytest.raises(WorkerLost):
            await poison.result(5)
        assert {(await each.outcome(5)).state for each in innocents} == {"succeeded"}
        assert (await letter(poison.id)).reason == "worker_lost"
        assert deaths == trace.read_text().splitlines().count("poison")
        # On older brokers, a returned task is republished, and the copy does not carry the unrecorded first crash.
        assert deaths in (CRASHES_ALLOWED + 1, CRASHES_ALLOWED + 2)
        async with connected(fog.services) as bus:
            assert (await bus.inspect("dlq")).ready == 0
    assert (await executor.stop()).code == 0
