"""Children start from left to right and stop in reverse order."""

import asyncio

import anyio
import pytest

from fogactors.core import (
    Actor,
    ActorExited,
    ActorStarted,
    ActorSystem,
    ChildSpec,
    ChildStuck,
    Intensity,
    StopChild,
    SupervisorSpec,
)
from fogactors.errors import ActorDead, RestartIntensityExceeded, SpecError, StartFailed
from fogactors.testing import Crash, EventRecorder, Hang, IgnoreStop, ScriptedError
from tests.support.errors import raises


def three_levels(script, **options):
    """A tree whose workers start in the order a, b, c, d, e, f, g."""

    def child(id_):
        return script.child(id_, **options)

    low = SupervisorSpec(id="low", children=(child("c"), child("d")))
    middle = SupervisorSpec(id="middle", children=(child("b"), low, child("e")))
    return child("a"), middle, child("f"), child("g")


UP, DOWN = list("abcdefg"), list("gfedcba")


@pytest.mark.every_loop
async def test_children_start_sequentially_from_left_to_right(tree, script):
    async with tree:
        await tree.grow(*three_levels(script, start_takes_s=0.001))
        assert script.ids("started") == UP
        paths = [event.path.rpartition("/")[2] for event in tree.recorder.of(ActorStarted)]
        assert paths == ["a", "b", "c", "d", "low", "e", "middle", "f", "g", "root"]


@pytest.mark.every_loop
@pytest.mark.parametrize("stop_takes_s", [0, 0.002])
async def test_exiting_system_stops_actors_in_reverse_order(tree, script, stop_takes_s):
    async with tree:
        await tree.grow(*three_levels(script, stop_takes_s=stop_takes_s))
    assert script.ids("stopped") == DOWN
    assert {event.exit.kind for event in tree.recorder.of(ActorExited)} == {"stopped"}


@pytest.mark.every_loop
async def test_cancelling_tree_stops_actors_in_reverse_order(tree, script):
    with anyio.CancelScope() as scope:
        async with tree:
            await tree.grow(*three_levels(script, stop_takes_s=0.002))
            scope.cancel()
            await anyio.sleep_forever()
    assert scope.cancelled_caught
    assert script.ids("stopped") == DOWN
    assert {event.exit.kind for event in tree.recorder.of(ActorExited)} == {"stopped"}


@pytest.mark.every_loop
async def test_root_failure_stops_actors_in_reverse_and_propagates(tree, script):
    with pytest.raises(RestartIntensityExceeded):  # noqa: PT012
        async with tree:
            await tree.grow(*three_levels(script, stop_takes_s=0.002), intensity=Intensity(0, 5))
            await tree["a"].tell(Crash())
            await anyio.sleep_forever()
    assert script.ids("stopped") == ["a", *DOWN[:-1]]


@pytest.mark.every_loop
async def test_error_in_body_propagates_unchanged(tree, script):
    with pytest.raises(KeyError):  # noqa: PT012
        async with tree:
            await tree.grow(*three_levels(script))
            raise KeyError("mine")
    assert script.ids("stopped") == DOWN


async def test_killing_root_stops_system(tree, script):
    """A root is never restarted, so its exit must propagate to the body of the `async with` block."""
    with raises(ActorDead, "root", "killed"):
        async with tree:
            root = await tree.grow(script.child("a"))
            root.kill()
            await anyio.sleep_forever()


async def test_stopping_root_does_not_affect_other_roots(tree, script):
    async with tree:
        root = await tree.grow(script.child("a"))
        other = await tree.start(script.child("other"))
        await tree.stop(root)
        assert script.ids("stopped") == ["a"]
        assert await other.ask("hello") == "hello"
        with raises(ActorDead, "root"):
            await tree.stop(root)
        await tree.grow(script.child("a"))
        assert await tree["a"].ask("hello") == "hello"


async def test_remaining_roots_stop_in_reverse_order_if_one_exits_during_shutdown(tree, script):
    async with tree:
        first = await tree.start(script.child("first"))
        await tree.start(script.child("second"))
        await tree.start(script.child("third", stop_takes_s=1))
        first.stop()
    assert script.ids("stopped") == ["first", "third", "second"]


@pytest.mark.asyncio_loops
async def test_native_cancellation_stops_actors_in_reverse_and_propagates():
    """This is how `asyncio.run` cancels the main task on Ctrl-C."""
    order = []

    class Noting(Actor):
        async def on_stop(self, exit):  # noqa: A002
            order.append(self.ctx.path)

    async def main():
        async with ActorSystem() as system:
            await system.start(
                SupervisorSpec(id="root", children=tuple(ChildSpec(id=id_, factory=Noting) for id_ in "abc"))
            )
            up.set()
            await asyncio.sleep(10)
        order.append("went on")

    up = asyncio.Event()
    task = asyncio.ensure_future(main())
    await up.wait()
    task.cancel()
    with pytest.raises(asyncio.CancelledError):
        await task
    assert order == ["root/c", "root/b", "root/a"]


# -- startup


@pytest.mark.every_loop
async def test_failed_start_stops_earlier_siblings_in_reverse(tree, script):
    async with tree:
        children = three_levels(script)
        script["e"].fail_starts = 1
        with raises(StartFailed, "root/middle", "root/middle/e", "ScriptedError") as raised:
            await tree.grow(*children)
        assert script.ids("started") == list("abcd")
        assert script.ids("stopped") == list("dcba")
        cause = raised.value
        while cause.__cause__ is not None:
            cause = cause.__cause__
        assert isinstance(cause, ScriptedError)
        assert tree.tree() == ()


async def test_slow_start_times_out(tree, script):
    async with tree:
        with raises(StartFailed, "root/b", 2):
            await tree.grow(script.child("a"), script.child("b", start_takes_s=60, start_s=2))
        assert anyio.current_time() < 3
        assert script.ids("stopped") == ["a"]


async def test_restart_timeout_counts_as_failed_restart(tree, script):
    async with tree:
        await tree.grow(script.child("a", start_s=2), exceeded="pause")
        script["a"].start_takes_s = 60
        await tree["a"].tell(Crash())
        await anyio.sleep(1)
        with raises(ActorDead, "root/a", "starting"):
            await tree["a"].tell("hello")
        await anyio.sleep(2)
        script["a"].start_takes_s = 0
        await anyio.sleep(3)
        assert tree["a"].is_alive


@pytest.mark.parametrize("where", ["root", "root/middle", "root/middle/low"])
async def test_stop_interrupts_slow_restart_promptly(tree, script, where):
    """The stop can target any level. Child d finishes starting, and is then stopped, only if the root is the target."""
    async with tree:
        await tree.grow(*three_levels(script, stop_takes_s=3), exceeded="pause")
        script["d"].start_takes_s = 8
        await tree["middle/low/d"].tell(Crash())
        await anyio.sleep(4)
        before, began = len(script.journal), anyio.current_time()
        tree.ref(where).stop()
        if where != "root":
            await tree.recorder.wait_for(ActorExited, path=where, timeout=60)
        else:
            await tree.stop(tree.root)
        stopping = {"root": "gfedcba", "root/middle": "ecb", "root/middle/low": "c"}[where]
        assert script.ids("stopped", before)[: len(stopping)] == list(stopping)
        assert anyio.current_time() - began < 3 * len(stopping) + 0.1
    assert not tree.recorder.of(ChildStuck)


@pytest.mark.parametrize("how", ["scope", "system"])
async def test_cancelling_start_stops_started_actors_in_reverse(tree, script, how):
    """The started actors take longer to stop than the time allowed for a killed worker."""
    children = three_levels(script, stop_takes_s=3)
    script["e"].start_takes_s = 8
    if how == "scope":
        async with tree:
            with anyio.move_on_after(2):
                await tree.grow(*children)
            assert script.alive == {}
            assert tree.tree() == ()
    else:
        with anyio.move_on_after(2):
            async with tree:
                await tree.grow(*children)
    assert script.ids("started") == list("abcd")
    assert script.ids("stopped") == list("dcba")
    assert anyio.current_time() == pytest.approx(2 + 4 * 3, abs=0.1)
    assert not tree.recorder.of(ChildStuck)


async def test_root_cannot_be_started_twice_concurrently(tree, script):
    async with tree, anyio.create_task_group() as group:
        spec = script.child("a", start_takes_s=1, stop_takes_s=1)
        group.start_soon(tree.start, spec)
        await anyio.sleep(0.5)
        with raises(StartFailed, code="duplicate"):
            await tree.start(spec)
        await anyio.sleep(1)
        tree.ref("a").stop()
        await anyio.sleep(0.5)
        with raises(StartFailed, code="duplicate"):
            await tree.start(spec)


# -- shutdown


@pytest.mark.parametrize(
    ("command", "takes_s"), [(None, 0), (Hang(), 2), (IgnoreStop(), 2)], ids=["obeys", "hangs", "ignores"]
)
async def test_stop_cancels_actor_after_shutdown_timeout(tree, script, command, takes_s):
    async with tree:
        await tree.grow(script.child("a", shutdown_s=2))
        if command:
            await tree["a"].tell(command)
        await anyio.sleep(0.1)
        began = anyio.current_time()
        await tree.root.ask(StopChild("a"))
        assert anyio.current_time() - began == pytest.approx(takes_s, abs=0.01)
        assert tree.recorder.of(ActorExited)[0].exit.kind == ("killed" if command else "stopped")


async def test_slow_cleanup_is_cancelled(tree, script):
    async with tree:
        await tree.grow(script.child("a", shutdown_s=2, stop_takes_s=60))
        began = anyio.current_time()
        await tree.root.ask(StopChild("a"))
        assert anyio.current_time() - began == pytest.approx(2, abs=0.01)


async def test_zero_shutdown_timeout_cancels_actor_immediately(tree, script):
    async with tree:
        await tree.grow(script.child("a", shutdown_s=0))
    assert tree.recorder.of(ActorExited, "root/a")[0].exit.kind == "killed"


async def test_asks_time_out_during_shutdown(tree, script):
    """Timers run until the last actor stops. Here, a draining actor asks a sibling that hangs."""
    errors = []

    class Drainer(Actor):
        async def on_stop(self, exit):  # noqa: A002
            try:
                await self.ctx.sibling("a").ask("help", timeout=0.5)
            except Exception as error:
                errors.append((type(error).__name__, anyio.current_time()))

    with anyio.move_on_after(1):
        async with tree:
            await tree.grow(script.child("a", shutdown_s=0), ChildSpec(id="drainer", factory=Drainer))
            await tree["a"].tell(Hang())
            await anyio.sleep_forever()
    assert errors == [("AskTimeout", pytest.approx(1.5, abs=0.02))]


# -- specifications


@pytest.mark.parametrize(
    ("child", "problem"),
    [
        ({"id": ""}, ("id", "''")),
        ({"id": "a/b"}, ("id", "a/b")),
        ({"restart": "always"}, ("restart", "permanent", "transient", "temporary", "always")),
        ({"factory": None}, "factory"),
        ({"start_s": 0}, ("start_s", 0)),
        ({"shutdown_s": -1}, ("shutdown_s", 0, -1)),
        ({"shutdown_s": float("inf")}, ("shutdown_s", "inf")),
        ({"mailbox": 0}, ("mailbox", 0)),
        ({"overflow": "grow"}, ("overflow", "block", "reject", "drop_oldest", "grow")),
    ],
)
async def test_invalid_spec_is_rejected_before_anything_starts(tree, script, child, problem):
    async with tree:
        with raises(SpecError, problem):
            await tree.grow(script.child("first"), ChildSpec(**{"id": "a", "factory": Actor, **child}))
    assert script.journal == []


@pytest.mark.parametrize(
    ("policy", "problem"),
    [
        ({"strategy": "all"}, ("root", "strategy", "one_for_one", "one_for_all", "rest_for_one", "all")),
        ({"exceeded": "ignore"}, ("root", "exceeded", "escalate", "pause", "ignore")),
        ({"restart": "never"}, ("root", "restart", "never")),
    ],
)
async def test_invalid_policy_is_rejected(tree, policy, problem):
    async with tree:
        with raises(SpecError, problem):
            await tree.grow(**policy)


async def test_actor_without_spec_is_rejected():
    async with ActorSystem() as system:
        with raises(SpecError, "ChildSpec", "SupervisorSpec", "Actor"):
            await system.start(Actor)


async def test_duplicate_child_ids_are_rejected(tree, script):
    async with tree:
        with raises(SpecError, "root", "'a'"):
            await tree.grow(script.child("a"), script.child("a"))


async def test_root_actors_can_address_each_other_as_siblings(script):
    class Asking(Actor):
        async def handle(self, message):
            return await self.ctx.sibling("a").ask(message)

    async with ActorSystem() as system:
        EventRecorder(system)
        await system.start(script.child("a"))
        asking = await system.start(ChildSpec(id="asking", factory=Asking))
        assert await asking.ask("hello") == "hello"
