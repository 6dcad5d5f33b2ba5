"""Publishing with confirms: the broker acknowledges each message that it has stored."""

from __future__ import annotations

import asyncio
import re
from dataclasses import dataclass, field
from itertools import takewhile
from typing import Any, Final

from pamqp import commands

from fogactors.bus.amqp.connection import AmqpChannel, CloseReason, Timeouts
from fogactors.bus.amqp.frames import TAG_AND_FLAG, publish_frames, read_method, read_properties
from fogactors.bus.amqp.upload import Checkpoint, Upload
from fogactors.bus.base import Message
from fogactors.core.timers import resolve
from fogactors.errors import AccessRefused, BusError, BusUnavailable, MessageTooLarge, QueueFull, Unroutable

UNCONFIRMED_MAX: Final = 5000
"""The maximum number of unconfirmed messages. When the limit is reached, further publishes wait.

The limit bounds the number of duplicates that a channel error can cause. It also bounds how far a queue can exceed its
length limit.
"""

_ACK: Final = commands.Basic.Ack.index.to_bytes(4)
_NACK: Final = commands.Basic.Nack.index.to_bytes(4)
_RETURN: Final = commands.Basic.Return.index.to_bytes(4)
_SIZE: Final = re.compile(r"message size (\d+) is larger")


@dataclass(slots=True, eq=False)
class Publish:
    """A pending publish. `started_at` is in event loop time, and `timeout` is in seconds."""

    exchange: str
    key: str
    message: Message
    message_id: str
    mandatory: bool
    started_at: float
    timeout: float
    checkpoint: Checkpoint | None = None
    """The last checkpoint before the end of the message, or `None` if the message has not been sent."""
    tag: int = 0
    """The message's sequence number on the current channel, or 0 if it has not been sent on that channel."""
    sent: bool = False
    """Whether the message was sent on any channel."""
    frames: bytes = b""
    """The encoded method and header frames, without the body."""
    outcome: asyncio.Future[bool | BusError | None] = field(init=False)
    """The value that `Publisher.publish` returns, or the error that it raises. `None` indicates a timeout."""

    def __str__(self) -> str:
        return f"publish to {self.exchange}, key {self.key}"

    def unavailable(self, reason: str) -> BusUnavailable:
        hint = "; it may still arrive" if self.sent else ""
        return BusUnavailable(f"{self}: {reason}{hint}", unsent=self.message, sent=self.sent)


class Publisher(AmqpChannel):
    """The channel that a bus uses for messages that require a publisher confirm.

    Messages are buffered until the broker has opened the channel. If another bus shares the connection, a broker alarm
    can delay this until the alarm clears.
    """

    def __init__(self, upload: Upload) -> None:
        super().__init__(upload.connection, "open a channel to publish")
        self.upload = upload
        self._last_tag = 0
        self._unconfirmed: dict[int, Publish] = {}
        self._waiting: dict[Publish, None] = {}
        """The unsent publishes, in order. A dict is used so that timed-out publishes can be removed quickly."""
        self._timeouts = Timeouts(self._on_due)
        self.connection.writers.append(self._send_waiting)
        self.pipeline(commands.Channel.Open())
        self.pipeline(commands.Confirm.Select())

    async def publish(self, it: Publish) -> bool:
        """Publish a message, and return true once the broker has confirmed it.

        Return false if an error in another publish closed the channel. The caller should then retry on a new channel.
        Raises `BusError`, or `TimeoutError` at the deadline.
        """
        if self.close_reason is not None:  # Sending a frame on a closed channel would close the connection.
            return False
        try:
            it.frames = publish_frames(self.number, it.exchange, it.key, it.message, it.message_id, it.mandatory)
        except (ValueError, OverflowError) as error:
            text = f"{it}: cannot be encoded as AMQP, which limits names and properties to 255 bytes: {error}"
            raise Unroutable(text, unsent=it.message) from error
        it.tag = 0
        it.checkpoint = None
        it.outcome = outcome = self.connection.loop.create_future()
        if self._waiting or not self._may_send():
            self._waiting[it] = None
        else:
            self._send(it)
        self._timeouts.start(it, it.started_at + it.timeout)
        try:
            result = await outcome
        finally:
            self._timeouts.remove(it)
            self._waiting.pop(it, None)
            self._unconfirmed.pop(it.tag, None)
        if result is None:
            raise TimeoutError
        if isinstance(result, BusError):
            raise result
        return result

    def _on_due(self, it: Publish) -> None:
        """Fail a publish, unless the broker has recently read a part of the message or of the data ahead of it."""
        due = self.upload.progressed_at(it.checkpoint) + it.timeout
        if it.message.expiration is not None:  # For example, a remote call must fail within its own timeout.
            due = min(due, it.started_at + it.message.expiration)
        if due > self.connection.loop.time():
            self._timeouts.start(it, due)
        else:
            resolve(it.outcome, None)

    def _may_send(self) -> bool:
        return not self._replies and self.connection.is_writable and len(self._unconfirmed) < UNCONFIRMED_MAX

    def _send_waiting(self) -> None:
        while self._waiting and self._may_send():
            it = next(iter(self._waiting))
            del self._waiting[it]
            self._send(it)

    def _send(self, it: Publish) -> None:
        it.sent = True
        self._last_tag = it.tag = self._last_tag + 1
        self._unconfirmed[it.tag] = it
        self.upload.write(self.number, it.frames, it.message.body)
        it.checkpoint = self.upload.last_checkpoint

    # -- replies from the broker

    def on_method(self, payload: bytes) -> None:
        if payload.startswith(_ACK):
            for it in self._take_confirmed(payload):
                resolve(it.outcome, True)
        elif payload.startswith(_NACK):
            for it in self._take_confirmed(payload):
                text = f"{it}: the broker rejected the message because the queue is full or unavailable"
                resolve(it.outcome, QueueFull(text, unsent=it.message))
        elif payload.startswith(_RETURN):
            self._method = payload
        else:
            super().on_method(payload)
            self._send_waiting()  # The channel may have just opened.

    def _take_confirmed(self, payload: bytes) -> list[Publish]:
        """Remove and return the pending publishes that the broker has just acked or nacked."""
        self.connection.has_confirmed = True
        tag, multiple = TAG_AND_FLAG.unpack_from(payload, 4)
        tags = list(takewhile(tag.__ge__, self._unconfirmed)) if multiple else (tag,)
        taken = [self._unconfirmed.pop(each) for each in tags if each in self._unconfirmed]
        self._send_waiting()
        return taken

    def on_message(self, method: bytes, header: bytes, body: bytes) -> None:
        """Handle a message that the broker returned as unroutable.

        The broker returns the message before it sends the ack. A returned message has no delivery tag, so it is matched
        to its publish by exchange, routing key and message ID.
        """
        returned: Any = read_method(method)
        what = (returned.exchange, returned.routing_key, read_properties(header).get("message_id"))
        for tag, it in self._unconfirmed.items():
            if it.mandatory and (it.exchange, it.key, it.message_id) == what:
                del self._unconfirmed[tag]
                resolve(it.outcome, Unroutable(f"{it}: no queue is bound for this routing key", unsent=it.message))
                return

    def on_closed(self, reason: CloseReason) -> None:
        self.connection.writers.remove(self._send_waiting)
        # If the broker closed the channel to reject a message, then the broker is reading from the connection. This
        # shows that the connection is responsive, just as a confirm does.
        if reason.code:
            self.connection.has_confirmed = True
        pending = (*self._unconfirmed.values(), *self._waiting)
        self._unconfirmed.clear()
        self._waiting.clear()  # Otherwise, the waiting publishes would be sent on the closed channel.
        for it in pending:
            resolve(it.outcome, _closure_error(it, reason))


class UnconfirmedChannel(AmqpChannel):
    """The channel for fire-and-forget messages.

    It does not use confirms, because processing a confirm costs as much as processing the message itself.
    """

    def __init__(self, upload: Upload) -> None:
        super().__init__(upload.connection, "open a channel to send")
        self.upload = upload
        self._is_open = False

    async def open(self) -> None:
        try:
            await self.call(commands.Channel.Open())
        except BaseException:
            self.start_closing()
            raise
        self._is_open = True

    def send_nowait(self, exchange: str, key: str, message: Message, message_id: str) -> bool:
        """Send a message, or return false if the channel is not ready. The caller must check the length of `key`."""
        if not self._is_open or self.close_reason is not None or not self.connection.is_writable:
            return False
        frames = publish_frames(self.number, exchange, key, message, message_id, mandatory=False)
        self.upload.write(self.number, frames, message.body)
        return True


def _closure_error(it: Publish, reason: CloseReason) -> BusError | bool:
    """Return the error for a publish whose channel closed, or `False` if a different publish caused the closure.

    Only the broker's reply text indicates which publish caused the channel to close. If the text does not identify a
    specific publish, every publish that was already sent fails. Retrying them instead would repeat the faulty publish
    forever and close the shared channel each time.
    """
    text = reason.text
    message = it.message
    size = _SIZE.search(reason.text)
    match reason.code:
        case 0:
            return it.unavailable(f"the connection was lost: {text}")
        case _ if not it.tag:
            return False
        case 406 if size is not None:
            return int(size[1]) == len(message.body) and MessageTooLarge(f"{it}: {text}", unsent=message)
        case 403 | 404:
            if f"exchange '{it.exchange}'" not in text or ("topic '" in text and f"topic '{it.key}'" not in text):
                return False
            if reason.code == 403:
                return AccessRefused(f"{it}: {text}", unsent=message)
            return Unroutable(f"{it}: the exchange does not exist", unsent=message)
        case _:
            return it.unavailable(text)
