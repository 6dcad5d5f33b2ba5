"""The memory of one node, shared by the executors of all its tiers.

Each executor starts tasks by the size of its tier. If the tiers together are larger than the machine, this budget
decides which executor gets memory next. No method awaits, so each call leaves consistent data.

Requests are served in the order of arrival, with backfilling. While the first request waits, others may take the memory
that it will not need: in all no more than the budget less the size of the request. So it is served as soon as all
memory is given back that was in use when its wait began, however many small tasks run meanwhile. And a large task that
runs for an hour does not block tasks that fit beside it and the request.

Batch schedulers use the same idea (D. Lifka, "The ANL/IBM SP Scheduling System", 1995), but they know how long a job
runs. Here the wait is bounded by the tasks that ran before it, not by a clock.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Final

_UNITS_PER_MB: Final = 1024
# KiB as integers: sums of fractions of a MiB drift, and the drift would stay.


class MemoryBudget:
    """The memory budget of a node.

    A task that is larger than the budget takes all of it, and so runs alone.

    Args:
        total_mb: MiB; 0 means no limit.
    """

    def __init__(self, total_mb: int = 0) -> None:
        self.total_mb = total_mb
        self._ledger = _Ledger(_units(total_mb) if total_mb else None)

    @property
    def free_mb(self) -> float:
        """The free memory; infinite without a limit."""
        return self._ledger.free / _UNITS_PER_MB

    def claimant(self, wake: Callable[[], None]) -> Claimant:
        """Return the part of one executor.

        `wake` is called when its waiting request may fit, and sometimes when it does not. It may call `take` at once.
        """
        return Claimant(self._ledger, wake)


class Claimant:
    """The part of one executor, from its start to its end."""

    def __init__(self, books: _Ledger, wake: Callable[[], None]) -> None:
        self._ledger = books
        self._account = _Account(wake)
        books.accounts.append(self._account)

    def take(self, mb: float) -> bool:
        """Take memory, or queue a request for it and return `False`. Call it again when woken, or `withdraw`.

        A claimant has one request at a time. A call for another amount replaces it and keeps its place.
        """
        return self._ledger.take(self._account, _units(mb))

    def withdraw(self) -> None:
        """Withdraw the request, when its task has left the run queue. Otherwise it would block the others."""
        self._ledger.withdraw(self._account)

    def release(self, mb: float) -> None:
        """Give back an amount that was taken. Does nothing after `close`."""
        self._ledger.release(self._account, _units(mb))

    def close(self) -> None:
        """Give back everything when the executor ends. Idempotent."""
        self._ledger.close(self._account)


class _Account:
    """The amounts of one claimant, in KiB.

    Attributes:
        wake: called when its request may fit.
        early: memory that it took before the first request in the line began to wait.
        late: memory that it took since then.
        requested: the amount of its waiting request.
    """

    def __init__(self, wake: Callable[[], None]) -> None:
        self.wake = wake
        self.early = 0
        self.late = 0
        self.requested = 0


class _Ledger:
    """The accounts of all claimants, and the line of their requests. `total`: KiB; `None` means no limit."""

    def __init__(self, total: int | None) -> None:
        self._total: float = math.inf if total is None else total
        self.accounts: list[_Account] = []
        self._waiters: list[_Account] = []

    @property
    def free(self) -> float:
        return self._total - sum(each.early + each.late for each in self.accounts)

    def take(self, account: _Account, amount: int) -> bool:
        amount = self._clamp(amount)
        if account not in self.accounts:
            return False
        fits = self._fits(account, amount)
        if fits:
            if self._waiters and self._waiters[0] is not account:
                account.late += amount
            else:
                account.early += amount
            self._remove_waiter(account)
        else:
            account.requested = amount
            if account not in self._waiters:
                self._waiters.append(account)
                self._recount(account)
        self._wake()
        return fits

    def withdraw(self, account: _Account) -> None:
        self._remove_waiter(account)
        self._wake()

    def release(self, account: _Account, amount: int) -> None:
        if account not in self.accounts:
            return
        amount = self._clamp(amount)
        # Early memory first: it is not known which was meant, and the error only lets fewer tasks pass the line.
        early = min(amount, account.early)
        account.early -= early
        account.late -= min(amount - early, account.late)
        self._wake()

    def close(self, account: _Account) -> None:
        if account in self.accounts:
            self._remove_waiter(account)
            self.accounts.remove(account)
            self._wake()

    def _clamp(self, amount: int) -> int:
        return amount if amount <= self._total else int(self._total)

    def _fits(self, account: _Account, amount: int) -> bool:
        free = self.free
        first = self._waiters[0] if self._waiters else account
        if first is account:
            return amount <= free
        if first.requested <= free:  # it is being served: its claimant has been woken
            return amount <= free - first.requested
        late = sum(each.late for each in self.accounts)
        return amount <= free and late + amount <= self._total - first.requested

    def _remove_waiter(self, account: _Account) -> None:
        if account in self._waiters:
            was_first = self._waiters[0] is account
            self._waiters.remove(account)
            if was_first and self._waiters:
                self._recount(self._waiters[0])

    def _recount(self, waiting: _Account) -> None:
        """Count all memory in use as early if this request is now the first in the line."""
        if self._waiters[0] is waiting:
            for each in self.accounts:
                each.early, each.late = each.early + each.late, 0

    def _wake(self) -> None:
        for each in tuple(self._waiters):
            if each in self._waiters and self._fits(each, each.requested):  # the wake of another one may have served it
                each.wake()


def _units(mb: float) -> int:
    return math.ceil(mb * _UNITS_PER_MB)
