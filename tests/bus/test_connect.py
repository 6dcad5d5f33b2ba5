"""Broker clients created from a URL."""

from __future__ import annotations

import pytest

from fogactors.bus.base import Message
from fogactors.bus.connect import create_bus
from fogactors.errors import MessageTooLarge


@pytest.mark.asyncio
@pytest.mark.parametrize("url", ["memory://", "amqp://localhost"])
async def test_size_error_shows_the_configured_limit(url):
    with pytest.raises(MessageTooLarge, match=r"limit of 1000;.*max_body_bytes"):
        await create_bus(url, "test", 1000).publish("tasks", "key", Message(bytes(100_000)), timeout=1)
