"""A message that keeps all of its AMQP properties, including those that fogactors does not use."""

from __future__ import annotations

from typing import Any

from fogactors.bus.base import Message


class WireMessage(Message, frozen=True):
    """A message from an AMQP client. `header` is the raw content header, which preserves all message properties."""

    header: bytes = b""

    @property
    def properties(self) -> dict[str, Any]:
        # Import lazily, because programs without external clients do not need the AMQP code.
        from fogactors.bus.amqp.frames import read_properties

        return read_properties(self.header) if self.header else {}
