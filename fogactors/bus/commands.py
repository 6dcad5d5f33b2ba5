"""Commands that control a running role, such as an executor.

`CommandClient` sends the commands, and `ControlActor` executes them.

Each command has a dedicated exchange, and the broker's permissions determine who may publish to it. A role therefore
ignores a command that arrives through another exchange.

A role's command queue exists only while the role is connected. The role is therefore responsible for storing any
lasting effect of a command, such as a pause. The client does not know how many roles will reply, so it collects replies
for a fixed time or until it has received enough.
"""

import os
import socket
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from typing import Any, Final

import anyio
import msgspec
from msgspec import Raw, Struct, field

from fogactors.bus.base import Bus, Delivery, Message
from fogactors.bus.consuming import CLOSE_S, ConsumerActor
from fogactors.bus.replies import ReplyQueue
from fogactors.core import ChildSpec, Exit
from fogactors.core.scopes import background
from fogactors.errors import AccessRefused, ActorError, BusError, BusUnavailable, QueueFull, WireError
from fogactors.util.clock import utc_now
from fogactors.util.entropy import random_hex
from fogactors.wire.access import control_queue
from fogactors.wire.codec import decode, encode
from fogactors.wire.exceptions import brief, error_info
from fogactors.wire.messages import Command, Control, ControlReply
from fogactors.wire.topology import CONTROL, REPLIES, command_exchange

COMMAND_WAIT_S: Final = 1.0
"""The default time to wait for replies to a command, in seconds."""
BUS_TIMEOUT_S: Final = 2.0
"""The timeout in seconds for connecting to the broker and for the broker to confirm a command."""

Enough = Callable[[list[ControlReply]], bool]

CommandHandler = Callable[["ControlActor", Control], Awaitable[Any]]
"""A function that executes a command in a role and returns the `data` of the reply. It may raise `ActorError`."""

REBIND_S: Final = 300.0
"""The interval in seconds at which a role binds its command queue again. It is long because every process does so."""
COMMAND_PREFETCH: Final = 16
REPLY_TIMEOUT_S: Final = 2.0


def process_name() -> str:
    """Return the name by which a command can address this process. The host name distinguishes containers."""
    return f"{os.getpid()}@{socket.gethostname()}"


class _PendingCommand(Struct):
    enough: Enough | None
    replies: list[ControlReply] = field(default_factory=list[ControlReply])
    done: anyio.Event = field(default_factory=anyio.Event)

    @property
    def has_enough(self) -> bool:
        return self.enough is not None and self.enough(self.replies)

    def on_reply(self, delivery: Delivery) -> None:
        with suppress(WireError):
            self.replies.append(decode(delivery.body, ControlReply, delivery.content_type))
        if self.has_enough:
            self.done.set()

    def on_lost(self, _: str) -> None:
        self.done.set()


async def broadcast(
    bus: Bus, command: Command, *, task_id: str | None = None, generation: int = 0, queue: str | None = None
) -> None:
    """Send a command without asking for replies. Raises `BusError` if it cannot be published."""
    control = Control(
        id=random_hex(8), command=command, at=utc_now(), task_id=task_id, generation=generation, queue=queue
    )
    message = Message(encode(control), type="control", persistent=False)
    await bus.publish(command_exchange(command), "", message, mandatory=False, timeout=BUS_TIMEOUT_S)


class CommandClient:
    """A client that sends commands over a bus. It does not open or close the bus."""

    def __init__(self, bus: Bus) -> None:
        self._bus = bus
        self._replies = ReplyQueue[_PendingCommand](bus, "order")

    async def ask(
        self,
        command: Command,
        *,
        task_id: str | None = None,
        generation: int = 0,
        queue: str | None = None,
        node: str | None = None,
        role: str | None = None,
        process: str | None = None,
        data: Raw | None = None,
        wait_s: float = COMMAND_WAIT_S,
        enough: Enough | None = None,
    ) -> list[ControlReply]:
        """Send a command to the roles and return their replies, sorted by node and role.

        Args:
            command: The command to send.
            task_id: The ID of the task that the command applies to.
            generation: The generation of that task.
            queue: The queue that the command applies to.
            node: If given, only the roles on this node execute the command.
            role: If given, only this role executes the command. `tier-executor` matches the executors of all tiers,
                and `=NAME` requires an exact match.
            process: If given, only the process with this `process_name` executes the command.
            data: The command-specific request.
            wait_s: How long to collect replies, in seconds.
            enough: A predicate that receives the replies so far. If it returns true, the wait stops early.

        Raises:
            BusUnavailable: There is no connection, the connection was lost before enough replies arrived, or neither a
                publisher confirm nor a reply was received.
            QueueFull: The broker rejected the command, and no role replied.
            AccessRefused: The user is not permitted to send this command.
        """
        with anyio.move_on_after(BUS_TIMEOUT_S):
            await self._bus.wait_open()
        await self._replies.open()

        id_ = self._replies.new_id()
        key = self._replies.key
        exchange = command_exchange(command)
        control = Control(
            id=id_,
            command=command,
            at=utc_now(),
            node=node,
            role=role,
            process=process,
            data=data,
            task_id=task_id,
            generation=generation,
            queue=queue,
            reply_to=key,
        )
        message = Message(encode(control), type="control", reply_to=key, correlation_id=id_, persistent=False)
        pending = _PendingCommand(enough)
        self._replies.pending[id_] = pending

        rejection: QueueFull | None = None
        try:
            try:
                await self._bus.publish(exchange, "", message, mandatory=False, timeout=BUS_TIMEOUT_S)
            except BusUnavailable:
                # RabbitMQ withholds the publisher confirm while any role's queue is on an unresponsive node. A reply
                # proves that the command was delivered through the other nodes.
                if not pending.replies:
                    raise
            except QueueFull as error:
                # While that node is down, RabbitMQ sends a nack instead, which can arrive before the replies.
                rejection = error
            with anyio.move_on_after(wait_s):
                await pending.done.wait()
            if rejection is not None and not pending.replies:
                raise rejection
        except AccessRefused as error:
            needs = "operator" if exchange == CONTROL else "submitter"
            text = f"{command}: user {self._bus.user} is not authorized; log in as a user with the role {needs}"
            raise AccessRefused(text, unsent=message) from error
        finally:
            del self._replies.pending[id_]

        if not self._replies.is_open and not pending.has_enough:
            raise BusUnavailable(f"{command}: the connection was lost while waiting for replies", unsent=message)
        return sorted(pending.replies, key=lambda reply: (reply.node, reply.role))

    async def close(self) -> None:
        """Stop listening for replies. The broker deletes the reply queue when the connection closes."""
        await self._replies.close()


async def _ping(actor: ControlActor, _: Control) -> None:
    del actor


async def _tree(actor: ControlActor, _: Control) -> Any:
    return actor.ctx.system.tree()


_COMMON: Final[dict[Command, CommandHandler]] = {"ping": _ping, "tree": _tree}


class ControlActor(ConsumerActor):
    """An actor that receives and executes control commands. It is the last child in a role's supervision tree.

    Args:
        bus: The broker connection.
        node: The name of the node.
        role: The name of the role.
        handlers: The commands that this role supports in addition to `ping` and `tree`. Other commands are ignored.
        on_listening: A callback that runs once the actor has subscribed.
    """

    _queue = ""

    def __init__(
        self,
        bus: Bus,
        node: str,
        role: str,
        handlers: dict[Command, CommandHandler],
        on_listening: Callable[[ControlActor], Awaitable[None]] | None = None,
    ) -> None:
        super().__init__(bus)
        self._node = node
        self._role = role
        self._handlers = _COMMON | handlers
        exchanges = dict.fromkeys(command_exchange(command) for command in self._handlers)
        self._bindings = tuple((exchange, "") for exchange in exchanges)
        self._on_listening = on_listening

    @property
    def queue(self) -> str:
        """The name of the command queue, which changes with each subscription."""
        return self._queue

    async def on_start(self) -> None:
        """Subscribe before the role starts, so that no command is missed. If subscribing fails, `run` retries."""
        with suppress(BusError):
            await self._subscribe()

    async def _subscribe(self) -> None:
        # Use a new name each time, because the broker may keep the old queue for a while after a lost connection.
        name = control_queue(self.bus.user, self._node, self._role, random_hex(4))
        self._queue = await self.bus.open_exclusive(name, self._bindings)
        # If the mailbox is full, the command is dropped without a reply.
        await self.consume(self._queue, self.put, COMMAND_PREFETCH)

    async def run(self) -> None:
        if not self.consumers:
            await self._subscribe()
        if self._on_listening is not None:
            # The callback notifies an actor. If that actor is down, it will reload its state when it restarts.
            with suppress(ActorError):
                await self._on_listening(self)
        async with background(partial(self.keep_bound, self._queue, self._bindings, REBIND_S)):
            await super().run()

    async def on_message(self, message: Delivery) -> None:
        await self._execute(message)
        await message.ack()

    async def on_stop(self, exit: Exit) -> None:  # noqa: A002
        """Delete the queue, which would otherwise collect commands for as long as the connection stays open."""
        with anyio.move_on_after(CLOSE_S, shield=True), suppress(BusError):
            await super().on_stop(exit)
            if self._queue and self.bus.is_open:
                await self.bus.delete(self._queue)

    async def _execute(self, delivery: Delivery) -> None:
        try:
            control = decode(delivery.body, Control, delivery.content_type)
        except WireError:
            return  # Drop the malformed command. Rejecting it would create one dead letter for every role.
        handler = self._handlers.get(control.command)
        if handler is None or delivery.exchange != command_exchange(control.command) or not self._is_addressed(control):
            return

        reply = ControlReply(id=control.id, command=control.command, node=self._node, role=self._role, at=utc_now())
        try:
            data = await handler(self, control)
            reply.data = Raw(msgspec.json.encode(data))
        except ActorError as error:
            reply.error = str(error)
        except Exception as error:  # A failed command must not crash this actor.
            reply.error = brief(error_info(error))

        if control.reply_to:
            message = Message(encode(reply), type="control_reply", correlation_id=control.id, persistent=False)
            with suppress(BusError):  # If the reply cannot be sent, the client times out.
                await self.bus.publish(REPLIES, control.reply_to, message, mandatory=False, timeout=REPLY_TIMEOUT_S)

    def _is_addressed(self, control: Control) -> bool:
        # `tier-executor` matches the executors of every tier, and `tier-executor-light` matches those of one tier. Both
        # names match across all services. A leading `=` requires an exact match.
        role = control.role
        right_role = role is None or self._role == role.removeprefix("=") or self._role.startswith(f"{role}-")
        right_process = control.process is None or control.process == process_name()
        return right_role and right_process and control.node in (None, self._node)


def control_child(
    bus: Bus,
    node: str,
    role: str,
    handlers: dict[Command, CommandHandler],
    on_listening: Callable[[ControlActor], Awaitable[None]] | None = None,
) -> ChildSpec:
    """Return the child spec for a `ControlActor`."""
    return ChildSpec(id="control", factory=partial(ControlActor, bus, node, role, handlers, on_listening), mailbox=256)
