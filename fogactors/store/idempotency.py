"""Idempotency keys. The string `fog:once:<key>` identifies the task that holds a key."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final

from msgspec import Struct

from fogactors.store.scripts import LuaScript
from fogactors.store.transport import Operations, ttl_ms

CLAIM_PREFIX: Final = "fog:once:"


class Claim(Struct, frozen=True):
    """The task that holds an idempotency key.

    `confirmed` is true if the broker has confirmed that it received the task. Otherwise, the task may or may not have
    reached the broker, and it must be published again with the same ID.
    """

    task_id: str
    confirmed: bool

    @classmethod
    def parse(cls, stored: bytes) -> Claim:
        state, _, holder = stored.decode().partition(":")
        return cls(holder, confirmed=state == "c")


_CLAIM: Final = LuaScript("idempotency/claim")
_CONFIRM: Final = LuaScript("idempotency/confirm")

KeyRequest = tuple[str, str, float]
"""An idempotency key, the ID of a task, and the key's time to live in seconds."""


class IdempotencyOperations(Operations):
    """The `Store` methods for idempotency keys."""

    async def claim(self, key: str, task_id: str, *, ttl_s: float) -> Claim:
        """Claim a key for `ttl_s` seconds and return the claim.

        If another task already holds the key, return that task's claim instead.

        Raises:
            StoreFull: The key is new, and idempotency keys have reached their share of the memory.
        """
        claims = await self.claim_many([(key, task_id, ttl_s)])
        return claims[0]

    async def claim_many(self, requests: Sequence[KeyRequest]) -> list[Claim]:
        """Claim several keys in order, in one request. If `StoreFull` is raised, none of them was claimed."""
        replies = await self._run_for_keys("claim an idempotency key", _CLAIM, requests)
        return [Claim.parse(reply) for reply in replies]

    async def confirm(self, key: str, task_id: str, *, ttl_s: float) -> None:
        """Mark the claim's task as published. Do nothing if another task now holds the key."""
        await self.confirm_many([(key, task_id, ttl_s)])

    async def confirm_many(self, requests: Sequence[KeyRequest]) -> None:
        """Confirm several claims in one request."""
        await self._run_for_keys("confirm an idempotency key", _CONFIRM, requests)

    async def _run_for_keys(self, operation: str, script: LuaScript, requests: Sequence[KeyRequest]) -> Any:
        return await script.run(
            self.transport,
            operation,
            claim_keys=[claim_key(key) for key, _, _ in requests],
            task_ids=[task_id for _, task_id, _ in requests],
            ttls_ms=[ttl_ms(ttl_s) for _, _, ttl_s in requests],
        )


def claim_key(key: str) -> str:
    return CLAIM_PREFIX + key
