"""Open an actor system in one task and close it in another, as fixtures and notebooks do."""

import asyncio
from contextlib import AsyncExitStack

import anyio
import pytest

from fogactors.core import Actor, ActorSystem, ChildSpec, Intensity, SupervisorSpec
from fogactors.errors import RestartIntensityExceeded, StartFailed
from tests.support.errors import raises

pytestmark = pytest.mark.asyncio_loops


class Fragile(Actor):
    async def handle(self, message):
        raise ValueError(message)


FRAGILE = SupervisorSpec(
    id="root",
    intensity=Intensity(max_restarts=0, period_s=5),
    children=(ChildSpec(id="fragile", factory=Fragile), ChildSpec(id="sound", factory=Actor)),
)


async def in_another_task(function, *args):
    return await asyncio.ensure_future(function(*args))


async def test_system_can_be_closed_from_another_task(tree, script):
    stack = AsyncExitStack()
    await in_another_task(stack.enter_async_context, tree)
    await tree.grow(script.child("a"), script.child("b"))
    await in_another_task(stack.aclose)
    assert script.ids("stopped") == ["b", "a"]


async def test_failure_propagates_to_closing_task(tree):
    stack = AsyncExitStack()
    await in_another_task(stack.enter_async_context, tree)
    await tree.start(FRAGILE)
    await tree["fragile"].tell("boom")
    while tree.tree():  # noqa: ASYNC110
        await anyio.sleep(0.001)
    with raises(StartFailed, "root", "fragile", 0):
        await tree.start(ChildSpec(id="late", factory=Actor))
    with pytest.raises(RestartIntensityExceeded):
        await in_another_task(stack.aclose)


async def test_root_failure_cancels_context_body_but_not_enclosing_task(tree):
    async def use():
        async with tree:
            await tree.start(ChildSpec(id="neighbour", factory=Actor))
            await tree.start(FRAGILE)
            await tree["fragile"].tell("boom")
            await anyio.sleep_forever()

    with pytest.raises(RestartIntensityExceeded):
        await use()
    assert asyncio.current_task().cancelling() == 0


def test_loop_shutdown_with_open_system_warns_without_hanging():
    async def forget():
        system = await ActorSystem().__aenter__()
        await system.start(SupervisorSpec(id="root", children=(ChildSpec(id="a", factory=Actor),)))

    with pytest.warns(ResourceWarning, match=r"actor system"):
        asyncio.run(asyncio.wait_for(forget(), 5))
