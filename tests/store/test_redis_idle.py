"""The Redis notifications that idle workers wait for."""

from unittest.mock import AsyncMock, Mock

import anyio
import pytest

from fogactors.errors import StoreUnavailable
from fogactors.features.schedules.store import ScheduleStore
from fogactors.store.connect import create_store
from fogactors.store.redis import RedisTransport
from fogactors.testing import run_virtual
from fogactors.util.timings import METERED_IDLE_S, Timings
from tests.features.schedules.test_store import stored
from tests.store.restricted import RestrictedRedis, started


def test_metered_subscription_detects_dead_connection_with_few_pings():
    replies = [{"type": "subscribe"}]

    async def get_message(timeout):
        return replies.pop() if replies else await anyio.sleep(timeout)

    async def scenario():
        pubsub = AsyncMock(get_message=get_message)
        transport = RedisTransport("redis://silent", "test", Timings(is_metered=True))
        transport._client = Mock(pubsub=lambda: pubsub)
        async with transport.listen("news") as notifications:
            with pytest.raises(StoreUnavailable), anyio.fail_after(METERED_IDLE_S + 10):
                await anext(notifications)
        assert anyio.current_time() > METERED_IDLE_S
        assert 0 < pubsub.ping.call_count <= 5

    run_virtual(scenario)


@pytest.mark.services
@pytest.mark.asyncio
async def test_schedule_is_written_even_if_notification_is_denied():
    async with started(RestrictedRedis(denied=("publish",))) as server:
        store = create_store(server.user_url, "test")
        try:
            assert await ScheduleStore(store).swap("shop/a", "", stored("shop/a", "1"), notify=True)
        finally:
            await store.close()
