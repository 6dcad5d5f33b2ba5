"""Two runs of one task that are alive at the same time."""

import anyio
import pytest

from fogactors import Service
from fogactors.features.streams.store import StreamStore
from fogactors.features.streams.writer import StreamWriter
from fogactors.wire.messages import TaskMessage
from tests.features.streams.test_streams import RESTART, take

pytestmark = [pytest.mark.virtual_time, pytest.mark.asyncio]


@pytest.mark.parametrize(
    ("winner", "rest"), [(0, [RESTART, "a1", "a2", "a3"]), (1, ["b3"])], ids=["superseded", "owner"]
)
async def test_runs_never_interleave_and_the_first_to_succeed_wins(winner, rest):
    shop = Service("shop")
    async with shop.testing() as fog, anyio.create_task_group() as group:
        streams = StreamStore(fog.submitter.components.store)
        task = TaskMessage(id="a", name="task", created=fog.now())
        old, new = writers = [StreamWriter(streams, task, 60) for _ in range(2)]
        stream = shop.handle("a").stream()
        for writer, item, expected in ((old, b'"a1"', ["a1"]), (new, b'"b1"', [RESTART, "b1"])):
            await writer.claim()
            group.start_soon(writer.run)
            writer.add(item)
            assert await take(stream, len(expected)) == expected

        old.add(b'"a2"')
        new.add(b'"b2"')
        assert await take(stream, 1) == ["b2"]

        for number in (winner, 1 - winner):
            writers[number].add(f'"{"ab"[number]}3"'.encode())
            writers[number].close("succeeded")
            await anyio.sleep(1)
        assert await take(stream, len(rest)) == rest
        assert writers[1 - winner].rejection == "succeeded"
