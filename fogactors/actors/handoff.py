"""Hand off a blocked actor to a worker that has not yet tried to handle the actor's next message.

An actor is often blocked by a problem on one worker: outdated code, a failed resource or a lost broker connection.
Retrying after a pause is not enough, because the worker with the lowest latency to the store could win every claim.

A worker that pauses a blocked actor therefore publishes an *offer*. Any worker that has not recently tried to handle
the same message may then claim the actor during the pause. Offers are not stored. A worker that misses an offer
receives a new one the next time the actor is blocked.
"""

from __future__ import annotations

from collections.abc import Container, Iterable
from itertools import islice
from time import monotonic
from typing import Final

from msgspec import json

from fogactors.calls import BAD_VALUE

FORGET_S: Final = 10.0
"""The interval in seconds at which a worker clears its record of the messages that it could not handle.

The worker then accepts offers for those messages again, because the problem may have been fixed.
"""

_decode_offers: Final = json.Decoder(list[tuple[str, str]]).decode


class Handoff:
    """The offers that one worker sends and receives. An offer is an actor's address and the ID of its first message."""

    def __init__(self, types: Container[str]) -> None:
        self._types = types
        self._outgoing: list[tuple[str, str]] = []
        self._tried: set[tuple[str, str]] = set()
        self._forget_at = 0.0
        self._wanted: dict[str, None] = {}

    def offer(self, address: str, message_id: str) -> None:
        """Offer an actor to the other workers in the next step."""
        self._expire()
        self._tried.add((address, message_id))
        self._outgoing.append((address, message_id))

    def take_notification(self) -> str:
        """Remove and encode the outgoing offers. Return an empty string if there are none."""
        offers, self._outgoing = self._outgoing, []
        return json.encode(offers).decode() if offers else ""

    def receive(self, notification: str) -> bool:
        """Record the offers that this worker should accept, and return whether any are pending."""
        try:
            offers = _decode_offers(notification)
        except BAD_VALUE:  # Any sender can publish to this channel, so the notification may be malformed.
            return False
        self._expire()
        for address, message_id in offers:
            if (address, message_id) not in self._tried and "/".join(address.split("/")[:2]) in self._types:
                self._wanted[address] = None
        return bool(self._wanted)

    def take_wanted(self, limit: int) -> list[str]:
        """Remove and return the addresses of up to `limit` pending offers, oldest first."""
        addresses = list(islice(self._wanted, max(0, limit)))
        for address in addresses:
            del self._wanted[address]
        return addresses

    def requeue(self, addresses: Iterable[str]) -> bool:
        """Requeue the offers that did not fit in a step, and return whether any offers are pending."""
        self._wanted.update(dict.fromkeys(addresses))
        return bool(self._wanted)

    def _expire(self) -> None:
        if monotonic() >= self._forget_at:
            self._tried, self._forget_at = set(), monotonic() + FORGET_S
