"""A client of the fair queues that a test controls, in place of a worker."""

from fogactors.features.limits.store import (
    CLAIMS,
    DISMISSED,
    READY,
    Entry,
    Grant,
    LimitStore,
    Release,
    Reply,
    Request,
    Rule,
)
from fogactors.store import Store

QUEUE = "work.shop"
ONE_AT_ONCE = Rule(at_once=1)


def entry(task_id, rule=ONE_AT_ONCE, *, key="", limit="work", queue=QUEUE, level=1, **fields) -> Entry:
    fields = {"digest": "d", "label": key and f"key={key}"} | fields
    return Entry(id=str(task_id), name=limit, key=f"shop {limit} {key}", rule=rule, queue=queue, level=level, **fields)


class Holder:
    """A worker that serves some queues. `grants` has its latest claim of each task, by ID."""

    def __init__(self, store: Store, name: str = "first", queues=(QUEUE,), lease_s: float = 60.0) -> None:
        self.limits = LimitStore(store)
        self.name = name
        self.queues = queues
        self.lease_s = lease_s
        self.number = 0
        self.grants: dict[str, Grant] = {}

    def request(self, slots: int = 0, **fields) -> Request:
        """Return the next request, which checks all schedules."""
        self.number += 1
        return Request(
            service="shop",
            holder=self.name,
            number=self.number,
            received=self.number - 1,
            lease_s=self.lease_s,
            queues=self.queues,
            slots=dict.fromkeys(self.queues, slots),
            due=[CLAIMS, *(prefix + queue for prefix in (READY, DISMISSED) for queue in self.queues)],
            **fields,
        )

    async def send(self, request: Request, body: bytes = b"{}") -> Reply:
        reply = await self.limits.exchange(request, [body] * len(request.entries))
        self.grants |= {grant.entry.id: grant for grant in reply.grants}
        return reply

    async def add(self, *entries: Entry, body: bytes = b"{}") -> list[bool]:
        """Add tasks, and return whether the store has accepted each one."""
        reply = await self.send(self.request(entries=entries), body)
        return [position > 0 for position in reply.positions]

    async def claim(self, slots: int = 100, **fields) -> list[str]:
        """Claim tasks, and return their IDs."""
        reply = await self.send(self.request(slots, **fields))
        return [grant.entry.id for grant in reply.grants]

    async def release(self, *task_ids: str, slots: int = 0, **fields) -> list[str]:
        """Release permits, and claim more tasks."""
        releases = [Release(self.grants[task_id].permit, **fields) for task_id in task_ids]
        return await self.claim(slots, releases=releases)

    async def finish(self, *task_ids: str, slots: int = 100) -> list[str]:
        """Report that tasks have run, and claim more."""
        return await self.release(*task_ids, slots=slots, is_finished=True, has_started=True)

    async def renew(self, task_id: str) -> bool:
        """Renew a permit, and return whether it is still held."""
        return not await self.limits.renew([self.grants[task_id].permit], self.lease_s)

    async def announce(self, rule: Rule | None, uptime_s: float = 0.0, ttl_s: float = 30.0):
        return await self.limits.announce("shop", self.name, uptime_s, {"shop work": rule}, ttl_s)
