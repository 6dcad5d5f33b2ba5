"""Hostile messages do not stop a subscriber, an RPC server or a worker."""

from __future__ import annotations

import pytest

from fogactors.core import ActorExited, Events
from fogactors.features.messaging import EventBus
from fogactors.testing import EventRecorder
from fogactors.wire.messages import EventMessage
from fogactors.wire.topology import EVENTS
from tests import hostile
from tests.support.backend import memory_backend
from tests.support.polling import eventually

from .support import Got

pytestmark = pytest.mark.asyncio

COUNT, SEED = 300, 15


async def test_every_hostile_event_is_handled_or_dead_lettered():
    events, got = Events(), Got()
    recorder = EventRecorder(events)
    async with memory_backend() as backend, EventBus(backend.url, source="shop", events=events) as bus:
        subscription = await bus.subscribe("#", got.hear, group="audit")
        for message in hostile.messages(EventMessage, COUNT, SEED):
            await bus.session.bus.publish(EVENTS, "a.b.c", message)

        def done() -> bool:
            stats = subscription.stats
            return stats.handled + stats.duplicates + stats.dead_lettered == COUNT

        await eventually(done, f"all accounted for: {subscription.stats}")
    assert not [each for each in recorder.of(ActorExited) if each.exit.is_failure]
