"""Restart a Redis that has our ACL file."""

from __future__ import annotations

from datetime import UTC, datetime
from secrets import token_urlsafe

import anyio
import pytest

from fogactors.store import AttemptStart
from fogactors.wire.access import User
from fogactors.wire.messages import TaskResult
from tests.services import ServiceUnavailable, skip_or_fail
from tests.store.far import client
from tests.store.walled import AclRedis

pytestmark = [pytest.mark.services, pytest.mark.asyncio]
AT = datetime(2026, 1, 1, tzinfo=UTC)


async def test_script_writes_survive_restart() -> None:
    """Redis replays script writes as its default user, and skips them if that user lacks the permissions."""
    executor = User("worker1", ("tier-executor",), (), token_urlsafe(12))
    results = [TaskResult(task_id=f"me-{number}", name="t", state="succeeded", finished=AT) for number in range(20)]
    server = AclRedis({"executor": executor})
    try:
        await server.start()
    except ServiceUnavailable as error:
        skip_or_fail(error)
    try:
        async with client(server.url_of("executor")) as store:
            for each in results:
                assert await store.start_attempt(AttemptStart(each.task_id, 0, 1, "mark", 0), ttl_s=60)
                await store.record(each)
        await server.kill9()
        await server.start()
        async with client(server.url_of("executor")) as store:
            assert [await store.result(each.task_id) for each in results] == results
        assert "NOPERM" not in server.log_path.read_text()
    finally:
        with anyio.CancelScope(shield=True):
            await server.stop(0)
