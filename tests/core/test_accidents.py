"""Tests for actors that exit through cancellation, a panic or `sys.exit`, and for detecting stuck actors."""

import asyncio

import anyio
import pytest

from fogactors.core import Actor, ActorExited, ActorStarted, ChildSpec, ChildStuck, StopChild
from fogactors.errors import ChildStuckError, StartFailed
from fogactors.testing import Crash, Shield
from tests.panics import PanicException
from tests.support.errors import raises


async def test_child_that_ignores_cancellation_is_reported_as_stuck_and_not_replaced(tree, script):
    with raises(ChildStuckError, "root/b"):
        async with tree:
            await tree.grow(script.child("a"), script.child("b", shutdown_s=1), strategy="one_for_all")
            await tree["b"].tell(Shield(100))
            await tree["a"].tell(Crash())
            await anyio.sleep_forever()
    (stuck,) = tree.recorder.of(ChildStuck)
    assert (stuck.path, stuck.waited_s, stuck.at) == ("root/b", 3, pytest.approx(3, abs=0.01))
    assert script.ids("started") == ["a", "b"]


async def test_child_is_not_reported_as_stuck_because_the_event_loop_was_blocked(tree):
    class Blocking(Actor):
        async def run(self):
            await anyio.sleep_forever()

        async def on_stop(self, exit):  # noqa: A002
            asyncio.get_running_loop().wait(3)
            with anyio.CancelScope(shield=True):
                await anyio.sleep(0.1)

    async with tree:
        await tree.grow(ChildSpec(id="a", factory=Blocking, shutdown_s=1))
        await tree.root.ask(StopChild("a"))
        assert await tree.states() == {"a": "stopped"}


async def test_child_that_ignores_cancellation_during_start_is_reported_as_stuck(tree):
    starts = []

    class Shielded(Actor):
        async def on_start(self):
            starts.append(self.ctx.incarnation)
            with anyio.CancelScope(shield=True):
                await anyio.sleep(60)

    async with tree:
        with raises(StartFailed, "root", 4):
            await tree.grow(ChildSpec(id="a", factory=Shielded, start_s=1))
    assert starts == [1]
    assert {event.path for event in tree.recorder.of(ChildStuck)} == {"root/a", "root"}


async def test_stuck_child_can_be_restarted_once_it_exits(tree, script):
    async with tree:
        await tree.grow(script.child("a", shutdown_s=1))
        await tree["a"].tell(Shield())
        await anyio.sleep(0.1)
        with pytest.raises(ChildStuckError):
            await tree.root.ask(StopChild("a"))
        assert await tree.states() == {"a": "stuck"}
        script.release()
        await anyio.sleep(0.1)
        assert await tree.states() == {"a": "stopped"}


# -- unexpected cancellations and panics


def stray_by_future():
    future = asyncio.get_running_loop().create_future()
    asyncio.get_running_loop().call_soon(future.cancel)
    return future


async def stray_by_task():
    asyncio.current_task().cancel()
    await asyncio.sleep(0)


async def generator_exit():
    raise GeneratorExit


async def panic():
    raise PanicException("called `Option::unwrap()` on a `None` value")


@pytest.mark.asyncio_loops
@pytest.mark.parametrize(
    ("stray", "told"),
    [
        (stray_by_future, "StrayCancellation"),
        (stray_by_task, "StrayCancellation"),
        (panic, "PanicException: called"),
        (generator_exit, "GeneratorExit"),
    ],
)
@pytest.mark.parametrize("where", ["on_start", "handle", "on_stop"])
async def test_base_exception_fails_only_one_actor(tree, script, stray, told, where):
    class Victim(Actor):
        async def on_start(self):
            if where == "on_start" and self.ctx.incarnation == 2:
                await stray()

        async def handle(self, message):
            if where == "handle":
                await stray()
            raise RuntimeError("otherwise it just fails")

        async def on_stop(self, exit):  # noqa: A002
            if where == "on_stop" and self.ctx.incarnation == 1:
                await stray()

    async with tree:
        await tree.grow(script.child("a"), ChildSpec(id="victim", factory=Victim))
        await tree["victim"].tell("go")
        again = 3 if where == "on_start" else 2
        await tree.recorder.wait_for(ActorStarted, path="root/victim", incarnation=again)
        if where == "handle":
            (exited,) = tree.recorder.of(ActorExited)
            assert str(exited.exit).startswith(f"failed: {told}")
        await anyio.sleep(0.01)  # A task group needs a few loop iterations to exit silently.
        assert script.ids("stopped") == []
        assert await tree.states() == {"a": "running", "victim": "running"}
