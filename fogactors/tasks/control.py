"""The receiving side of commands: the actor with which a role carries out what operators and submitters ask for.

Each command has its own exchange, and the broker's permissions say who may publish to it. So a role ignores a command
that came through another exchange.

Each role has a queue of its own while it is connected. A command reaches the roles that run, and is not kept for
others. A lasting effect, such as a pause, is kept by the role itself.
"""

from __future__ import annotations

import secrets
from collections.abc import Awaitable, Callable
from contextlib import suppress
from datetime import UTC, datetime
from typing import Any, Final

import msgspec
from msgspec import Raw

from fogactors.bus.base import Bus, Delivery, Message
from fogactors.bus.consuming import ConsumerActor
from fogactors.calls import brief, error_info
from fogactors.core import ChildSpec
from fogactors.errors import ActorError, BusError, WireError
from fogactors.messages import Command, Control, ControlReply
from fogactors.wire.access import control_queue
from fogactors.wire.codec import decode, encode
from fogactors.wire.topology import REPLIES, command_exchange

CommandHandler = Callable[["ControlActor", Control], Awaitable[Any]]
"""Carries out a command in a role. The result is the `data` of the answer. Raises `ActorError`."""

PREFETCH: Final = 16
REPLY_TIMEOUT_S: Final = 2.0


async def _ping(actor: ControlActor, _: Control) -> None:
    del actor


async def _tree(actor: ControlActor, _: Control) -> Any:
    return actor.ctx.system.tree()


_COMMON: Final[dict[Command, CommandHandler]] = {"ping": _ping, "tree": _tree}


class ControlActor(ConsumerActor):
    """The actor that receives commands, as the last child of a role's supervision tree.

    Args:
        bus: the connection.
        node: the node's name.
        role: the role's name.
        handlers: the commands that this role knows besides `ping` and `tree`. It ignores all others.
        on_listening: called when the actor has subscribed.
    """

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
        self._on_listening = on_listening

    async def run(self) -> None:
        # A new name each time: after a lost connection the broker may keep the old queue for a while.
        name = control_queue(self.bus.user, self._node, self._role, secrets.token_hex(4))
        exchanges = dict.fromkeys(command_exchange(command) for command in self._handlers)
        queue = await self.bus.open_exclusive(name, tuple((exchange, "") for exchange in exchanges))
        await self.consume(queue, self.put, PREFETCH)  # with a full mailbox the operator sees that it did not answer
        if self._on_listening is not None:
            with suppress(ActorError):  # the other actor is down, and loads everything when it starts
                await self._on_listening(self)
        await super().run()

    async def on_message(self, message: Delivery) -> None:
        await self._carry_out(message)
        await message.ack()

    async def _carry_out(self, delivery: Delivery) -> None:
        try:
            control = decode(delivery.body, Control, delivery.content_type)
        except WireError:
            return  # a dead letter from every role would not help anybody
        handler = self._handlers.get(control.command)
        if handler is None or delivery.exchange != command_exchange(control.command) or not self._is_meant(control):
            return
        reply = ControlReply(
            id=control.id, command=control.command, node=self._node, role=self._role, at=datetime.now(UTC)
        )
        try:
            reply.data = Raw(msgspec.json.encode(await handler(self, control)))
        except ActorError as error:
            reply.error = str(error)
        except Exception as error:  # a failed command must not end this actor
            reply.error = brief(error_info(error))
        if control.reply_to:
            message = Message(encode(reply), type="control_reply", correlation_id=control.id, persistent=False)
            try:
                await self.bus.publish(REPLIES, control.reply_to, message, mandatory=False, timeout=REPLY_TIMEOUT_S)
            except BusError:
                return  # the client has its own deadline

    def _is_meant(self, control: Control) -> bool:
        # `tier-executor` means all tiers, `tier-executor-light` one, of all services. With `=` it is the whole name.
        role = control.role
        right_role = role is None or self._role == role.removeprefix("=") or self._role.startswith(f"{role}-")
        return right_role and control.node in (None, self._node)


def child(
    bus: Bus,
    node: str,
    role: str,
    handlers: dict[Command, CommandHandler],
    on_listening: Callable[[ControlActor], Awaitable[None]] | None = None,
) -> ChildSpec:
    """Return the spec of a `ControlActor`."""
    return ChildSpec(id="control", factory=lambda: ControlActor(bus, node, role, handlers, on_listening), mailbox=256)
