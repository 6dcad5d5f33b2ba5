"""Tests for sending requests to running supervisors and inspecting the live tree."""

import anyio
import pytest

from fogactors.core import (
    ActorNode,
    ActorStarted,
    Backoff,
    ChildSpec,
    DeleteChild,
    Intensity,
    RemoveChild,
    RestartChild,
    StartChild,
    StopChild,
    SupervisorSpec,
    WhichChildren,
)
from fogactors.errors import ActorError, ChildStuckError, NoSuchChild, SpecError, StartFailed
from fogactors.testing import Crash, ScriptedChild, Shield
from tests.support.errors import Mentions, raises


@pytest.mark.every_loop
async def test_dynamic_child_can_be_started_stopped_restarted_and_deleted(tree, script):
    async with tree:
        await tree.grow(script.child("a"))
        ref = await tree.root.ask(StartChild(script.child("b")))
        assert await ref.ask("hello") == "hello"
        assert await tree.states() == {"a": "running", "b": "running"}
        await tree.root.ask(StopChild("b"))
        await tree.root.ask(StopChild("b"))  # As in OTP, stopping a stopped child is not an error.
        assert await tree.states() == {"a": "running", "b": "stopped"}
        assert await tree.root.ask(RestartChild("b")) is ref
        assert await ref.ask("hello") == "hello"
        await tree.root.ask(StopChild("b"))
        await tree.root.ask(DeleteChild("b"))
        assert await tree.states() == {"a": "running"}
        await tree.root.ask(StartChild(script.child("b")))
        assert script.journal[-1] == ("started", "root/b", 1)


@pytest.mark.parametrize(
    ("request_", "error", "text"),
    [
        (lambda script: StartChild(script.child("a")), SpecError, ("root", "'a'")),
        (lambda script: StartChild(ChildSpec(id="x", factory=None)), SpecError, ("root/x", "factory")),
        (
            lambda script: StartChild(script.child("x", fail_starts=1)),
            StartFailed,
            ("root/x", "ScriptedError"),
        ),
        (lambda script: StopChild("x"), NoSuchChild, ("root", "'x'")),
        (lambda script: RemoveChild("x"), NoSuchChild, ("root", "'x'")),
        (lambda script: RemoveChild("a", script.child("b")), NoSuchChild, "root/a"),
        (lambda script: RestartChild("a"), ActorError, ("root/a", "running")),
        (lambda script: RestartChild("x"), ActorError, ("root", "'x'")),
        (lambda script: DeleteChild("a"), ActorError, ("root/a", "running")),
        (lambda script: "what?", ActorError, ("root", "str")),
    ],
)
async def test_invalid_request_raises_only_in_caller(tree, script, request_, error, text):
    async with tree:
        await tree.grow(script.child("a"))
        with raises(error, text):
            await tree.root.ask(request_(script))
        await tree.root.tell("a stray message")
        assert await tree.states() == {"a": "running"}
        assert tree["a"].is_alive


async def test_temporary_child_is_removed_when_stopped(tree, script):
    async with tree:
        await tree.grow(script.child("a", restart="temporary"))
        await tree.root.ask(StopChild("a"))
        assert await tree.states() == {}


async def test_child_is_not_added_if_start_times_out(tree, script):
    async with tree:
        await tree.grow(script.child("a"))
        with raises(StartFailed, "root/b", 2):
            await tree.root.ask(StartChild(script.child("b", start_takes_s=9, start_s=2)))
        assert await tree.states() == {"a": "running"}


async def test_supervisor_can_be_dynamic_child(tree, script):
    """A restart restores the children in the spec. As in OTP, children added at runtime are lost."""
    async with tree:
        await tree.grow(script.child("a"))
        ref = await tree.root.ask(StartChild(SupervisorSpec(id="s", children=(script.child("b"), script.child("c")))))
        await ref.ask(StartChild(script.child("d")))
        assert [info.id for info in await ref.ask(WhichChildren())] == ["b", "c", "d"]
        ref.kill()
        await anyio.sleep(0.1)
        assert [info.id for info in await ref.ask(WhichChildren())] == ["b", "c"]
        await tree.root.ask(StopChild("s"))
        await tree.root.ask(DeleteChild("s"))
        assert script.ids("stopped") == ["d", "c", "b", "c", "b"]
        assert tree.incarnations == {"root": 1, "root/a": 1, "root/s/d": 1}


async def test_dynamic_children_stop_first_and_follow_restart_strategy(tree, script):
    async with tree:
        await tree.grow(script.child("a"), script.child("b"), strategy="rest_for_one")
        await tree.root.ask(StartChild(script.child("c")))
        await tree["b"].tell(Crash())
        await anyio.sleep(0.1)
    assert script.ids("stopped") == ["b", "c", "c", "b", "a"]


async def test_request_sent_during_shutdown_is_answered(tree, script):
    async with tree:
        await tree.grow(script.child("a"))
        errors = []

        async def ask():
            with pytest.raises(ActorError) as raised:
                await tree.root.ask(StartChild(script.child("slow", start_takes_s=9)), timeout=30)
            errors.append(str(raised.value))

        async with anyio.create_task_group() as group:
            group.start_soon(ask)
            await anyio.sleep(1)
            await tree.stop(tree.root)
        assert errors == [Mentions("root", "stopped")]
        assert anyio.current_time() == pytest.approx(1, abs=0.01)


async def test_supervisor_start_can_be_cancelled_until_it_completes(tree, script):
    async with tree:
        await tree.grow(script.child("a"))
        spec = SupervisorSpec(id="s", children=(script.child("quick"), script.child("slow", start_takes_s=9)))
        async with anyio.create_task_group() as starting:

            async def start():
                with raises(StartFailed, "root/s", "stopped"):
                    await tree.root.ask(StartChild(spec), timeout=30)

            starting.start_soon(start)
            await anyio.sleep(1)
            tree.supervisors["root/s"].cancel_start()
        assert anyio.current_time() == pytest.approx(1, abs=0.01)
        assert await tree.states() == {"a": "running"}
        assert script.ids("stopped") == ["quick"]
        await tree.root.ask(StartChild(spec), timeout=30)
        tree.supervisors["root/s"].cancel_start()
        await anyio.sleep(1)
        assert await tree.states() == {"a": "running", "s": "running"}


class TestRemove:
    """`RemoveChild` stops and deletes a child in one step."""

    @pytest.mark.every_loop
    async def test_removed_child_is_stopped_and_deleted(self, tree, script):
        async with tree:
            spec = script.child("b")
            await tree.grow(script.child("a"))
            await tree.root.ask(StartChild(spec))
            await tree.root.ask(RemoveChild("b", spec))
            assert script.ids("stopped") == ["b"]
            assert await tree.states() == {"a": "running"}
            await tree.root.ask(StartChild(script.child("b")))
            assert script.journal[-1] == ("started", "root/b", 1)

    async def test_stopped_or_paused_child_can_be_removed(self, tree, script):
        async with tree:
            pausing = {"exceeded": "pause", "intensity": Intensity(0, 5), "backoff": Backoff(30, 30)}
            await tree.grow(script.child("a"), script.child("b"), **pausing)
            await tree.root.ask(StopChild("a"))
            await tree["b"].tell(Crash())
            await anyio.sleep(1)
            assert await tree.states() == {"a": "stopped", "b": "restarting"}
            for id_ in "ab":
                await tree.root.ask(RemoveChild(id_))
            await anyio.sleep(60)
            assert await tree.states() == {}
            assert script.ids("started") == ["a", "b"]

    async def test_children_are_removed_in_parallel_without_blocking_supervisor(self, tree, script):
        async with tree:
            await tree.grow(script.child("x"), *(script.child(each, stop_takes_s=2) for each in "abc"))
            async with anyio.create_task_group() as removing:
                for each in "abca":  # One child is removed twice, and both callers get a reply.
                    removing.start_soon(tree.root.ask, RemoveChild(each))
                await anyio.sleep(1)
                assert await tree.states() == {"x": "running", "a": "stopping", "b": "stopping", "c": "stopping"}
                await tree["x"].tell(Crash())
                await tree.recorder.wait_for(ActorStarted, path="root/x", incarnation=2, timeout=0.5)
            assert anyio.current_time() == pytest.approx(2, abs=0.01)
            assert await tree.states() == {"x": "running"}

    @pytest.mark.parametrize("strategy", ["one_for_all", "rest_for_one"])
    async def test_sibling_failure_does_not_restart_child_being_removed(self, tree, script, strategy):
        async with tree:
            children = (script.child("link"), script.child("a", stop_takes_s=2), script.child("b"))
            await tree.grow(*children, strategy=strategy)
            async with anyio.create_task_group() as removing:
                removing.start_soon(tree.root.ask, RemoveChild("a"))
                await anyio.sleep(1)
                await tree["link"].tell(Crash())
                await tree.recorder.wait_for(ActorStarted, path="root/b", incarnation=2, timeout=5)
            assert await tree.states() == {"link": "running", "b": "running"}
            assert script.ids("started") == ["link", "a", "b", "link", "b"]
            assert script.ids("stopped") == ["link", "b", "a"]

    async def test_child_that_fails_during_removal_is_not_restarted(self, tree, script):
        async with tree:
            await tree.grow(script.child("a", stop_takes_s=2), script.child("b"))
            async with anyio.create_task_group() as removing:
                removing.start_soon(tree.root.ask, RemoveChild("a"))
                await anyio.sleep(1)
                life = tree.supervisors["root"].children["a"]
                life.incarnation.kill()
            await anyio.sleep(10)
            assert await tree.states() == {"b": "running"}
            assert script.ids("started") == ["a", "b"]

    async def test_stuck_removed_child_is_deleted_when_it_exits(self, tree, script):
        async with tree:
            await tree.grow(script.child("a", shutdown_s=1), script.child("b"))
            await tree["a"].tell(Shield())
            await anyio.sleep(0.1)
            for _ in range(2):
                with raises(ChildStuckError, "root/a"):
                    await tree.root.ask(RemoveChild("a"))
                assert await tree.states() == {"a": "stuck", "b": "running"}
            script.release()
            await anyio.sleep(0.1)
            assert await tree.states() == {"b": "running"}
            assert script.ids("started") == ["a", "b"]

    async def test_removal_request_is_answered_when_tree_stops(self, tree, script):
        async with anyio.create_task_group() as removing, tree:
            await tree.grow(script.child("a", stop_takes_s=2), script.child("b"))
            removing.start_soon(tree.root.ask, RemoveChild("a"), 100)
            await anyio.sleep(1)
        assert anyio.current_time() == pytest.approx(2, abs=0.01)


async def test_tree_shows_state_restarts_and_queue(tree, script):
    async with tree:
        await tree.grow(
            SupervisorSpec(id="s", children=(script.child("a"),)),
            script.child("b", restart="transient"),
            exceeded="pause",
        )
        tree["b"].stop()
        await tree["s/a"].tell(Crash())
        await anyio.sleep(0.1)
        tree["s/a"].tell_nowait("x")
        assert tree.tree() == (
            ActorNode(
                "root",
                "root",
                "supervisor",
                "running",
                0,
                0,
                (
                    ActorNode(
                        "s",
                        "root/s",
                        "supervisor",
                        "running",
                        0,
                        0,
                        (ActorNode("a", "root/s/a", "worker", "running", 1, 1),),
                    ),
                    ActorNode("b", "root/b", "worker", "stopped", 0, 0),
                ),
            ),
        )


async def test_which_children_lists_children_in_start_order(tree, script):
    async with tree:
        await tree.grow(*map(script.child, "cab"))
        assert [(info.id, info.kind, info.restarts) for info in await tree.root.ask(WhichChildren())] == [
            ("c", "worker", 0),
            ("a", "worker", 0),
            ("b", "worker", 0),
        ]


async def test_factory_error_counts_as_failed_start(tree):
    def factory():
        raise OSError("no such file")

    async with tree:
        with raises(StartFailed, "root/a", "OSError: no such file"):
            await tree.grow(ChildSpec(id="a", factory=factory))


def test_scripted_child_factory_returns_new_instance_on_each_call(script):
    spec = script.child("a")
    assert isinstance(spec.factory(), ScriptedChild)
    assert spec.factory() is not spec.factory()
