"""Tests for waiting until an actor starts or restarts."""

import anyio
import pytest

from fogactors.core import StartChild, StopChild
from fogactors.errors import ActorDead
from fogactors.testing import Crash
from tests.support.errors import raises


@pytest.mark.every_loop
async def test_wait_returns_after_restart(tree, script):
    async with tree:
        await tree.grow(script.child("a"), script.child("b"), strategy="rest_for_one")
        starts = tree["b"].starts
        await tree["a"].tell(Crash())
        await tree["b"].wait_alive(after=starts)
        assert script.journal[-1] == ("started", "root/b", 2)
        assert await tree["b"].ask("hello") == "hello"


async def test_wait_does_not_miss_earlier_restart(tree, script):
    async with tree:
        await tree.grow(script.child("a"))
        starts = tree["a"].starts
        await tree["a"].tell(Crash())
        await anyio.sleep(60)  # This takes no real time.
        await tree["a"].wait_alive(after=starts)


async def test_first_start_wakes_all_waiters(tree, script):
    async with tree, anyio.create_task_group() as tasks:
        await tree.grow()
        for _ in range(3):
            tasks.start_soon(tree["a"].wait_alive)
        await anyio.wait_all_tasks_blocked()
        await tree.root.ask(StartChild(script.child("a")))


async def test_wait_for_stopped_actor_times_out(tree, script):
    async with tree:
        await tree.grow(script.child("a"))
        await tree.root.ask(StopChild("a"))
        with raises(ActorDead, "root/a", "2 s", "stopped"):
            await tree["a"].wait_alive(timeout=2)
