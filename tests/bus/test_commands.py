"""Tests for commands and replies. Each client uses one reply queue, even after a lost connection."""

from datetime import UTC, datetime

import anyio
import pytest

from fogactors.bus import Message
from fogactors.bus.commands import CommandClient
from fogactors.embedded.broker import MemoryBroker
from fogactors.embedded.broker.client import MemoryBus
from fogactors.errors import BusUnavailable, QueueFull
from fogactors.testing import eventually
from fogactors.wire import decode, encode, fog_topology
from fogactors.wire.messages import Control, ControlReply
from fogactors.wire.topology import CONTROL, REPLIES
from tests.support.errors import raises

pytestmark = [pytest.mark.virtual_time, pytest.mark.asyncio]


class Roles:
    """Roles with the given names. Each replies to every command once `answering` is set."""

    def __init__(self, broker, *names):
        self.broker, self.names = broker, names
        self.received: list[Control] = []
        self.answering = True

    async def __aenter__(self):
        self.tasks = await anyio.create_task_group().__aenter__()
        self.bus = MemoryBus(self.broker, name="roles")
        await self.bus.open()
        queue = await self.bus.open_exclusive("ctl.test", ((CONTROL, ""),))
        await self.bus.consume(queue, self._obey, prefetch=1000)
        return self

    async def __aexit__(self, *error):
        self.tasks.cancel_scope.cancel()
        await self.tasks.__aexit__(None, None, None)
        await self.bus.close()

    def _obey(self, delivery):
        control = decode(delivery.body, Control)
        self.received.append(control)
        if self.answering:
            for name in self.names:
                self.tasks.start_soon(self.answer, control, name)

    async def answer(self, control, name):
        reply = ControlReply(id=control.id, command=control.command, node="node", role=name, at=datetime.now(UTC))
        await self.bus.publish(
            REPLIES, control.reply_to, Message(encode(reply), correlation_id=control.id), mandatory=False
        )


class operator:  # noqa: N801
    def __init__(self, *names):
        self.names = names

    async def __aenter__(self):
        self._running = MemoryBroker().running()
        self.broker = await self._running.__aenter__()
        self.broker.declare(fog_topology())
        self.bus = MemoryBus(self.broker, name="operator")
        await self.bus.open()
        self.roles = await Roles(self.broker, *self.names).__aenter__()
        return self.broker, self.bus, CommandClient(self.bus), self.roles

    async def __aexit__(self, *error):
        await self.roles.__aexit__(*error)
        await self._running.__aexit__(*error)


def reply_queues(broker):
    return [name for name in broker.depths() if name.startswith("ctl.guest.order.")]


async def test_replies_are_collected_and_sorted():
    async with operator("b", "a") as (_, _, client, roles):
        replies = await client.ask("ping", node="node", role="a", task_id="t-1", wait_s=0.05)
        assert [reply.role for reply in replies] == ["a", "b"]
        [command] = roles.received
        assert (command.command, command.node, command.role, command.task_id) == ("ping", "node", "a", "t-1")


async def test_command_succeeds_if_only_some_queues_reject_it():
    async with operator("a") as (broker, bus, client, _):
        broker.faults.reject(await bus.open_exclusive("ctl.down", ((CONTROL, ""),)))
        assert [reply.role for reply in await client.ask("ping")] == ["a"]


async def test_rejected_command_without_replies_raises():
    async with operator("a") as (broker, _, client, _):
        broker.faults.reject(CONTROL)
        with pytest.raises(QueueFull):
            await client.ask("ping")


async def test_wait_returns_early_after_enough_replies():
    async with operator("a") as (_, _, client, _):
        with anyio.fail_after(5):
            [reply] = await client.ask("ping", wait_s=60, enough=lambda replies: len(replies) == 1)
        assert reply.role == "a"


async def test_commands_share_one_reply_queue_and_leave_it_empty():
    async with operator("a", "b") as (broker, _, client, _):
        ids = set()

        async def ask(number):
            replies = await client.ask("ping", task_id=str(number), wait_s=60, enough=lambda found: len(found) == 2)
            assert len({reply.id for reply in replies}) == 1
            ids.add(replies[0].id)

        with anyio.fail_after(5):
            async with anyio.create_task_group() as tasks:
                for number in range(300):
                    tasks.start_soon(ask, number)
        assert len(ids) == 300
        [queue] = reply_queues(broker)
        await client.ask("ping", wait_s=0)
        await eventually(lambda: broker.depths()[queue].ready == 0, "all were delivered")
        await eventually(lambda: broker.depths()[queue].unsettled == 0, "all were acked")


async def test_command_after_connection_loss_opens_new_queue():
    async with operator("a") as (broker, bus, client, _):
        assert await client.ask("ping", wait_s=0.05)
        broker.kill_connection("operator")
        await bus.open()
        assert await client.ask("ping", wait_s=0.05)
        await bus.close()  # An explicit close does not report the consumer as lost.
        await bus.open()
        assert await client.ask("ping", wait_s=0.05)
        assert len(reply_queues(broker)) == 1


async def test_connection_loss_during_command_raises():
    async with operator("a") as (broker, _, client, roles):
        roles.answering = False
        async with anyio.create_task_group() as tasks:

            async def cut():
                await eventually(lambda: bool(roles.received), "the command is out")
                broker.kill_connection("operator")

            tasks.start_soon(cut)
            with anyio.fail_after(5), raises(BusUnavailable, "ping"):
                await client.ask("ping", wait_s=60)


async def test_unconfirmed_command_returns_replies_that_arrived():
    async with operator("a", "b") as (broker, _, client, _):
        broker.faults.confirm_delay_s = 3
        assert [reply.role for reply in await client.ask("ping", wait_s=5)] == ["a", "b"]


async def test_unconfirmed_command_without_replies_raises():
    async with operator() as (broker, _, client, _):
        broker.faults.confirm_delay_s = 3
        with raises(BusUnavailable, "confirm"):
            await client.ask("ping")


async def test_unavailable_broker_raises_within_seconds():
    async with operator("a") as (broker, _, client, _):
        broker.faults.down()
        with anyio.fail_after(4), pytest.raises(BusUnavailable):
            await client.ask("ping", wait_s=60)


async def test_close_cancels_subscription():
    async with operator("a") as (broker, _, client, _):
        await client.ask("ping", wait_s=0)
        await client.close()
        assert [broker.depths()[queue].consumers for queue in reply_queues(broker)] == [0]
        assert await client.ask("ping", wait_s=0.05)  # The client can be reused.


async def test_invalid_replies_are_ignored():
    async with operator("a") as (_, bus, client, roles):
        answer = roles.answer

        async def answer_after_junk(control, name):
            for body in (b"\x00", b"{}", b'{"schema":"event/1"}'):
                await bus.publish(REPLIES, control.reply_to, Message(body, correlation_id=control.id))
            await answer(control, name)

        roles.answer = answer_after_junk
        assert [reply.role for reply in await client.ask("ping", wait_s=10, enough=bool)] == ["a"]
