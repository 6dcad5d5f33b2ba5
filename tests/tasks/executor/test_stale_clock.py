"""A worker receives a new task before it rereads the store's clock after a reboot.

The host that runs `fogactors up` has rebooted with an incorrect clock. The downtime is unknown and counts as zero, so
the worker's estimate of the store's time is ahead by the downtime.
"""

from datetime import UTC, datetime, timedelta

import anyio
import pytest
from msgspec import Raw

from fogactors.clock import unix_time
from fogactors.errors import StoreUnreachable
from fogactors.store.clock import Clock
from fogactors.tasks.events import TaskDeadLettered, TaskStarted
from fogactors.timeline import Epoch, Epochs
from fogactors.wire import encode
from fogactors.wire.messages import TaskMessage
from tests.tasks import fog_tasks as tasks
from tests.tasks.harness import fog, publish, virtual

DOWNTIME_S, OFFSET_S = 60, -86_400.0
BEFORE, AFTER = Epoch(0, 0.0, 0.0), Epoch(1, OFFSET_S, None)


class RebootedStore:
    """A store whose clock was last read before the reboot. It can be read again only if `is_readable` is true."""

    def __init__(self):
        self.clock, self.is_readable = Clock(), False

    def wrap(self, store):
        self._store = store
        self.clock.measured(unix_time() + DOWNTIME_S, Clock.steady(), Epochs((BEFORE,)))
        return self

    def __getattr__(self, name):
        return getattr(self._store, name)

    async def read_clock(self):
        if not self.is_readable:
            raise StoreUnreachable("connection refused")
        self.clock.measured(unix_time() + OFFSET_S, Clock.steady(), Epochs((BEFORE, AFTER)))


def store_time(seconds=0):
    return datetime.fromtimestamp(unix_time() + OFFSET_S, UTC) + timedelta(seconds=seconds)


async def submit(system, **times):
    args = Raw(b'{"name": "a"}')
    task = TaskMessage(id="a", name=tasks.note.name, args=args, created=store_time(), clock_offset=OFFSET_S, **times)
    await publish(system, encode(task))


@pytest.mark.parametrize("wait_s", [0, 0.1], ids=["readable", "unreachable"])
@virtual
async def test_task_does_not_expire_before_its_deadline(wait_s):
    store = RebootedStore()
    async with fog(wrap_store=store.wrap, roles=("tier-executor",), skip_delays=False) as system:
        await anyio.sleep(5)
        store.is_readable = not wait_s
        await submit(system, deadline=store_time(DOWNTIME_S / 2))
        await anyio.sleep(wait_s)
        store.is_readable = True
        await anyio.sleep(10)
        assert (len(system.recorder.of(TaskStarted)), system.recorder.of(TaskDeadLettered)) == (1, [])


@virtual
async def test_task_whose_deadline_has_passed_still_expires():
    store = RebootedStore()
    async with fog(wrap_store=store.wrap, roles=("tier-executor",)) as system:
        await anyio.sleep(5)
        store.is_readable = True
        await submit(system, deadline=store_time(-1))
        await system.recorder.wait_for(TaskDeadLettered, reason="expired")


@virtual
async def test_delayed_task_does_not_start_early():
    async with fog(wrap_store=RebootedStore().wrap, roles=("tier-executor",), skip_delays=False) as system:
        await submit(system, not_before=store_time(10), wait_s=10)
        await anyio.sleep(9)
        assert not system.recorder.of(TaskStarted)
        await system.recorder.wait_for(TaskStarted)
