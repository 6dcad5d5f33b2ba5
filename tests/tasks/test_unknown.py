"""Tasks with a name that an executor does not know, as during a rolling deploy."""

from __future__ import annotations

import pytest
from msgspec import Raw

from fogactors import task
from fogactors.errors import TaskFailed
from fogactors.tasks.define.registry import Registry
from fogactors.tasks.events import MessageDeadLettered, MessageUnknown
from fogactors.testing.assembly import fog
from fogactors.testing.kit import eventually
from tests.support.errors import Mentions, raises
from tests.support.polling import reported

pytestmark = pytest.mark.asyncio

ARGS = Raw(b"{}")


async def test_unknown_task_waits_for_executor_that_defines_it():
    registry = Registry()
    async with fog(registry=registry, unknown_for_s=3600.0, skip_delays=False) as system:
        handle = await system.submitter.submit_raw("deployed.later", ARGS)
        await system.recorder.wait_for(MessageUnknown, name="deployed.later")

        @task(name="deployed.later", registry=registry)
        async def later() -> str:
            return "known"

        system.advance(1)
        assert await handle.result(5) == "known"
        assert (await handle.outcome(1)).attempts == 1


async def test_unknown_task_is_dead_lettered_after_one_hour():
    async with fog(registry=Registry(), unknown_for_s=3600.0) as system:
        began = system.now()
        handles = [await system.submitter.submit_raw("mistyped", ARGS) for _ in range(3)]
        for handle in handles:
            with raises(TaskFailed, "1 h", "mistyped"):
                await handle.result(30)
        assert 3600 <= (system.now() - began).total_seconds() < 3700
        assert {each.reason for each in system.recorder.of(MessageDeadLettered)} == {"unknown_task"}
        assert len(system.recorder.of(MessageUnknown)) == 1


async def test_status_of_unknown_task_says_it_is_waiting_for_redelivery():
    async with fog(registry=Registry(), unknown_for_s=3600.0, skip_delays=False) as system:
        handle = await system.submitter.submit_raw("mistyped", ARGS)
        await eventually(lambda: system.ready("retry.1") == 1, "put aside")
        found = await reported(handle.status)
        assert (found.state, found.name) == ("waiting", "mistyped")
        assert found.note == Mentions("1 s")
