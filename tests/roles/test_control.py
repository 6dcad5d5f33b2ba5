"""Control commands: which roles receive them, execute them and reply."""

from __future__ import annotations

import threading
from contextlib import asynccontextmanager
from datetime import UTC, datetime

import anyio
import msgspec
import pytest

from fogactors import task
from fogactors.bus import Message
from fogactors.bus.commands import CommandClient
from fogactors.core import ActorExited, ActorStarted, Events
from fogactors.embedded.broker.client import MemoryBus
from fogactors.embedded.broker.registry import embedded_broker
from fogactors.errors import TaskCancelled
from fogactors.features.client import CLIENT_HOOKS
from fogactors.runtime.config.settings import Settings
from fogactors.runtime.program import Program, Workload
from fogactors.tasks.client.submitter import Submitter
from fogactors.tasks.define.registry import Registry
from fogactors.tasks.events import TaskFinished, TaskRequeued, TaskStarted
from fogactors.testing import EventRecorder, eventually, fog
from fogactors.wire import decode, encode
from fogactors.wire.messages import Command, Control, ControlReply
from fogactors.wire.topology import CONTROL, REPLIES, TASK_CONTROL, command_exchange, retry_exchange
from tests.support.polling import reported

pytestmark = pytest.mark.asyncio

registry = Registry()
gates: dict[str, anyio.Event] = {}
threads: dict[str, threading.Event] = {}


@task(registry=registry)
async def wait_for(gate: str) -> str:
    await gates[gate].wait()
    return gate


@task(registry=registry)
async def echo(text: str) -> str:
    return text


@asynccontextmanager
async def operator(**config):
    """Run a system with an operator client that sends commands and collects the replies."""
    async with fog(registry=registry, **config) as system:
        replies: list[ControlReply] = []
        queue = await system.bus.open_exclusive("operator", ((REPLIES, "reply.operator"),))
        await system.bus.consume(queue, lambda d: replies.append(decode(d.body, ControlReply)), prefetch=100)

        async def give(command: Command, answers: int = 1, **fields) -> list[ControlReply]:
            replies.clear()
            control = Control(id=command, command=command, at=datetime.now(UTC), reply_to="reply.operator", **fields)
            await system.bus.publish(command_exchange(command), "", Message(encode(control)), mandatory=False)
            await eventually(lambda: len(replies) >= answers, f"{answers} answers to {command}")
            return sorted(replies, key=lambda reply: reply.role)

        yield system, give, replies


async def test_every_role_replies_to_ping():
    async with operator(serve=("light", "heavy")) as (_, give, _replies):
        answers = await give("ping", 3)
        assert [(each.node, each.role, each.error) for each in answers] == [
            ("node", "dlq-reaper", None),
            ("node", "tier-executor-heavy", None),
            ("node", "tier-executor-light", None),
        ]


@pytest.mark.parametrize(
    ("role", "who"),
    [
        ("tier-executor", ["tier-executor-heavy", "tier-executor-light"]),
        ("tier-executor-light", ["tier-executor-light"]),
        ("dlq-reaper", ["dlq-reaper"]),
        ("=tier-executor-light", ["tier-executor-light"]),
        ("=tier-executor", []),
    ],
)
async def test_command_for_one_role_is_ignored_by_others(role, who):
    async with operator(serve=("light", "heavy")) as (_, give, replies):
        await give("ping", len(who), role=role)
        await give("ping", 3, node="node")  # Any extra replies to the earlier command have arrived by now.
        assert sorted(each.role for each in replies) == ["dlq-reaper", "tier-executor-heavy", "tier-executor-light"]


async def test_command_for_another_node_is_ignored():
    async with operator() as (system, give, replies):
        order = Control(id="x", command="ping", at=datetime.now(UTC), node="elsewhere", reply_to="reply.operator")
        await system.bus.publish(CONTROL, "", Message(encode(order)), mandatory=False)
        await give("ping", 2)
        assert {each.id for each in replies} == {"ping"}


async def test_tree_command_returns_running_tree():
    async with operator() as (system, give, _):
        [reply] = await give("tree", role="dlq-reaper")
        assert msgspec.json.decode(reply.data)[0]["id"] == system.actors.tree()[0].id == "fogactors"


async def test_paused_executor_requeues_tasks_and_continues_after_resume():
    gates["p"] = anyio.Event()
    async with operator(lookahead=1) as (system, give, _):
        running = [await system.submit(wait_for, "p") for _ in range(4)]
        waiting = await system.submit(echo, "waits")
        await system.recorder.wait_for(TaskStarted, count=4)
        await eventually(lambda: system.broker.depths()["tasks.normal"].unsettled == 5, "the task is prefetched")
        await give("pause", role="tier-executor")
        await system.recorder.wait_for(TaskRequeued, task_id=waiting.id, reason="paused")
        gates["p"].set()
        for handle in running:  # Running tasks are allowed to finish.
            assert await handle.result(5) == "p"
        later = await system.submit(echo, "later")
        await eventually(lambda: system.ready("tasks.normal") == 2, "both wait in the queue", timeout=5)
        assert (await system.load()).waiting == 0
        await give("resume", role="tier-executor")
        assert [await waiting.result(5), await later.result(5)] == ["waits", "later"]
        assert [(await each.outcome(1)).attempts for each in (waiting, later)] == [1, 1]


async def test_executor_stays_paused_after_connection_loss():
    async with operator() as (system, give, _):
        await give("pause", role="tier-executor")
        system.kill("tier-executor-light")
        await system.recorder.wait_for(
            ActorStarted, path="fogactors/tier-executor-light/connection/control", incarnation=2
        )
        handle = await system.submit(echo, "x")
        await eventually(lambda: sum(n.startswith("ctl.") for n in system.broker.depths()) == 2, "it listens again")
        assert (await system.load()).running == 0
        assert system.ready("tasks.normal") == 1
        await give("resume", role="tier-executor")
        assert await handle.result(5) == "x"


async def test_where_command_reports_worker_running_task():
    gates["w"] = anyio.Event()
    async with operator() as (system, give, _):
        handle = await system.submit(wait_for, "w")
        await system.recorder.wait_for(TaskStarted, task_id=handle.id)
        [here] = await give("where", task_id=handle.id)
        [nowhere] = await give("where", task_id="unknown")
        gates["w"].set()
        await handle.result(5)
        found = msgspec.json.decode(here.data)
        assert (found["state"], found["mode"], found["worker"], bytes(nowhere.data)) == (
            "running",
            "async",
            "node/light",
            b"null",
        )


@task(registry=registry)
def in_a_thread(gate: str) -> None:
    threads[gate].wait(10)


@pytest.mark.parametrize("kind", [wait_for, in_a_thread], ids=["loop", "thread"])
async def test_running_task_is_cancelled(kind):
    gates["c"], threads["c"] = anyio.Event(), threading.Event()
    async with operator() as (system, give, _):
        handle = await system.submit(kind, "c")
        await system.recorder.wait_for(TaskStarted, task_id=handle.id)
        [here] = await give("cancel", task_id=handle.id)
        assert msgspec.json.decode(here.data)["state"] == "running"
        with pytest.raises(TaskCancelled):
            await handle.result(5)
        threads["c"].set()
        await system.wait_idle()
        assert (await (await system.submit(echo, "next")).result(5)) == "next"
        assert system.ready("tasks.normal") == system.ready("dlq") == 0


def state_of(nodes, id_):
    """Return the state of the first node with this id."""
    for node in nodes:
        if (found := node.state if node.id == id_ else state_of(node.children, id_)) is not None:
            return found
    return None


async def test_draining_program_still_handles_status_and_cancel_commands():
    """The control actor of a role stops before its executor, but a program drains its executors before it stops."""
    gates["d"], events, found = anyio.Event(), Events(), []

    async def operate(program):
        bus = MemoryBus(embedded_broker(program.settings.bus.url), name="operator")
        await bus.open()
        async with Submitter(bus, program.context.store, program.context.tiers, CLIENT_HOOKS) as submitter:
            handle = await submitter.submit(wait_for, "d")
            await recorder.wait_for(TaskStarted, task_id=handle.id)
            leaving.set()
            await eventually(lambda: state_of(program.system.tree(), "executor") == "stopping", "it drains")
            found.append((await reported(handle.status)).state)
            found.append((await handle.cancel()).found)

    recorder, leaving = EventRecorder(events), anyio.Event()
    async with anyio.create_task_group() as tasks:
        start = Program.start(
            Settings(), ("tier-executor",), Workload(tiers=("light",), registry=registry), events=events
        )
        async with start as program:
            tasks.start_soon(operate, program)
            await leaving.wait()
    assert found == ["running", "running"]
    assert recorder.of(TaskFinished)[0].state == "cancelled"


async def test_cancelled_queued_task_never_runs():
    gates["c"] = anyio.Event()
    async with operator(lookahead=1) as (system, give, _):
        running = [await system.submit(wait_for, "c") for _ in range(4)]
        waiting = await system.submit(echo, "waits")
        await eventually(lambda: sum(d.unsettled for d in system.broker.depths().values()) >= 5, "it is in hand")
        [here] = await give("cancel", task_id=waiting.id)
        [nowhere] = await give("cancel", task_id="unknown")
        assert (msgspec.json.decode(here.data)["state"], bytes(nowhere.data)) == ("waiting", b"null")
        with pytest.raises(TaskCancelled):
            await waiting.result(5)
        gates["c"].set()
        assert [await handle.result(5) for handle in running] == ["c"] * 4
        assert not [each for each in system.recorder.of(TaskStarted) if each.task_id == waiting.id]


@pytest.mark.parametrize("command", ["drain", "pause"])
async def test_command_is_accepted_only_from_its_designated_exchange(command):
    """A submitter can publish to `tasks.fanout`, and can reach any queue through a delay queue."""
    async with operator() as (system, _, replies):

        async def send(exchange: str, command: Command, key: str = "") -> None:
            order = Control(id=command, command=command, at=datetime.now(UTC), reply_to="reply.operator")
            await system.bus.publish(exchange, key, Message(encode(order)), mandatory=False)

        await send(TASK_CONTROL, command)
        for queue in [name for name in system.broker.depths() if name.startswith("ctl.")]:
            await send(retry_exchange(1), command, queue)
        system.advance(1.5)
        await eventually(lambda: system.ready(retry_exchange(1)) == 0, "what was delayed has arrived")
        await send(CONTROL, "ping")
        await eventually(lambda: [each.command for each in replies].count("ping") == 2, "both roles answer")
        assert {each.command for each in replies} == {"ping"}


async def test_malformed_and_unknown_commands_are_ignored():
    async with operator() as (system, give, _):
        for body in (b"\x00garbage", b'{"schema":"event/1"}', b"{}"):
            await system.bus.publish(CONTROL, "", Message(body), mandatory=False)
        await give("ping", 2)
        assert not [each for each in system.recorder.of(ActorExited) if each.path.endswith("control")]


async def test_command_reply_cannot_be_sent_to_result_feed():
    async with operator() as (system, give, _):
        order = Control(id="y", command="ping", at=datetime.now(UTC), reply_to="results.success.x")
        await system.bus.publish(CONTROL, "", Message(encode(order)), mandatory=False)
        await give("ping", 2)
        assert system.ready("results.success") == 0


async def test_role_receives_commands_as_soon_as_it_has_started():
    def slow_to_declare(name, bus):
        open_exclusive = bus.open_exclusive

        async def delayed(*args):
            await anyio.sleep(0.05)
            return await open_exclusive(*args)

        bus.open_exclusive = delayed
        return bus

    async with fog(roles=("tier-executor",), wrap_bus=slow_to_declare) as system:
        assert await CommandClient(system.bus).ask("ping", enough=bool, wait_s=5)
