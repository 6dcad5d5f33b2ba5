"""A service that has account actors and no tasks. Tests copy this module, so each test has a separate service."""

import asyncio
import os

from fogactors import Durable, Service, query
from fogactors.features.actors import store as actors
from fogactors.store.scripts import LuaScript

service = Service(__name__.rpartition(".")[2])

if os.environ.get("BANK_DISABLES_FENCING"):
    CHECK = "if fence ~= token and fence ~= number then return false end"
    assert CHECK in actors.STEP.read()

    class Unfenced(LuaScript):
        def read(self) -> str:
            return super().read().replace(CHECK, "")

    actors.STEP = Unfenced(actors.STEP.name)


@service.actor
class Account(Durable):
    """An account that expects each sender to number its messages consecutively."""

    balance: int = 0
    sent: dict[str, int] = {}
    received: dict[str, int] = {}
    out_of_order: int = 0

    async def transfer(self, client: str, number: int, target: str, amount: int) -> None:
        self._receive(client, number)
        self.balance -= amount
        self.sent[target] = self.sent.get(target, 0) + 1
        await Account.ref(target).tell(Account.credit, self.key, self.sent[target], amount)
        await asyncio.sleep(0.02)  # This makes it likely that a fault interrupts a turn.

    async def credit(self, source: str, number: int, amount: int) -> None:
        self._receive(source, number)
        self.balance += amount

    async def audit(self) -> tuple[int, int, int]:
        """Return the balance, the number of messages received, and how many of them were out of order."""
        return self.balance, sum(self.received.values()), self.out_of_order

    @query
    async def read_balance(self) -> int:
        return self.balance

    def _receive(self, sender: str, number: int) -> None:
        self.out_of_order += number != self.received.get(sender, 0) + 1
        self.received[sender] = number
