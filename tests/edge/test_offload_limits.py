"""Test the offloading of tasks that wait for a limit."""

from __future__ import annotations

import pytest

from fogactors.edge.offload import offloader
from fogactors.edge.offload.policy import MAX_QUEUED, Conditions, Decision
from fogactors.features.limits.backlogs import limit_backlogs
from fogactors.features.limits.claims import claim_waiting
from fogactors.features.limits.store import TASKS, Grant
from fogactors.features.limits.waiting import WaitingStore
from tests.edge.offloading import App, center
from tests.support.errors import Mentions
from tests.support.polling import TIMEOUT_S, eventually

pytestmark = [pytest.mark.system, pytest.mark.asyncio]


def decide_with(monkeypatch, max_queued: int | None) -> list[Conditions]:
    """Replace the policy, and return the list of the conditions that it receives."""
    seen = []

    def decide(conditions: Conditions) -> Decision:
        seen.append(conditions)
        return Decision("a test", max_queued, 60)

    monkeypatch.setattr(offloader, "decide", decide)
    return seen


async def has_waiting(store, count: int) -> None:
    async def is_reached() -> bool:
        return sum(backlog.waiting for backlog in await limit_backlogs(store)) == count

    await eventually(is_reached, f"{count} waiting tasks")


def site_store(app: App):
    return app.net.site.program.clients.store


async def test_task_that_waits_for_a_limit_is_offloaded(tmp_path):
    async def is_removed() -> bool:
        return not await site_store(app).transport.command("test", "HGET", TASKS, handle.id)

    async with center(tmp_path, at_once=1) as app, app.site():
        handle = await app.work.submit("a")
        assert await handle.result(TIMEOUT_S) == "center"
        assert await app.reason(handle) == Mentions("offloaded to the center")
        await eventually(is_removed)
        uplink = await app.at_site.uplink()
        assert (uplink.offloaded, uplink.kept) == (1, 0)


async def test_task_that_a_full_worker_held_briefly_is_offloaded(tmp_path, monkeypatch):
    async def withdraw_while_claimed(self: WaitingStore, task_id: str, queue: str) -> Grant | None:
        monkeypatch.setattr(WaitingStore, "withdraw", withdraw)
        entries = await self.unfinished([task_id])
        async with claim_waiting(site_store(app), [entries[task_id]]):
            return await withdraw(self, task_id, queue)

    withdraw = WaitingStore.withdraw
    monkeypatch.setattr(WaitingStore, "withdraw", withdraw_while_claimed)
    async with center(tmp_path, at_once=5) as app, app.site():
        handle = await app.work.submit("a")
        assert await handle.result(TIMEOUT_S) == "center"


async def test_limited_task_that_runs_at_the_site_counts_as_kept(tmp_path):
    async with center(tmp_path, at_once=1) as app, app.site(is_full=False, offload_mb=0):
        handle = await app.work.submit("a")
        assert await app.reason(handle) == Mentions("kept at the site")
        assert (await app.at_site.uplink()).kept == 1


async def test_estimate_includes_the_wait_for_a_rate(tmp_path, monkeypatch):
    seen = decide_with(monkeypatch, None)
    async with center(tmp_path, rate="1/min") as app, app.site(is_full=False):
        await (await app.work.options(offload=False).submit("first")).result(TIMEOUT_S)
        for name in "abc":
            await app.work.submit(name)
        await eventually(lambda: {30, 90, 150} <= {conditions.local_wait_s for conditions in seen})


async def test_center_counts_the_tasks_that_wait_for_its_limit(tmp_path, monkeypatch):
    decide_with(monkeypatch, MAX_QUEUED)
    async with center(tmp_path, at_once=1) as app, app.site():
        await app.start("central")
        for name in "abc":
            await app.work.submit(name)
        await has_waiting(app.net.center.clients.store, 3)
        seen = decide_with(monkeypatch, None)
        await app.work.submit("d")
        await eventually(lambda: seen and seen[-1].queued == 3)


async def test_tasks_from_an_outage_are_offloaded_after_a_restart(tmp_path):
    async with center(tmp_path, rate="1/h") as app:
        async with app.site(is_full=False):
            await app.net.disconnect()
            await (await app.work.submit("first")).result(TIMEOUT_S)
            handle = await app.work.submit("second")
            await has_waiting(site_store(app), 1)
        async with app.site(is_full=False):
            await app.net.connect()
            assert await app.at_site.handle(handle.id).result(TIMEOUT_S) == "center"


async def test_declined_task_keeps_its_position(tmp_path, monkeypatch):
    decide_with(monkeypatch, 0)
    async with center(tmp_path, at_once=1) as app, app.site():
        await app.start("central")
        await app.work.submit("queued")
        await has_waiting(app.net.center.clients.store, 1)
        await app.net.disconnect()
        handles = [await app.work.submit("first"), await app.work.options(offload=False).submit("second")]
        await has_waiting(site_store(app), 2)
        limited = app.net.site.offloader._limited._tasks
        await eventually(lambda: handles[0].id in limited)
        first = limited[handles[0].id]
        await app.net.connect()
        await eventually(lambda: first.decision and "were queued" in first.decision.reason)
        decide_with(monkeypatch, None)
        await has_waiting(site_store(app), 2)
        app.free_site()
        await app.at_site.results(handles, TIMEOUT_S)
        assert app.runs[-2:] == [("first", "site"), ("second", "site")]


async def test_center_owns_a_limited_task_after_a_long_outage(tmp_path, machine):
    async with center(tmp_path, at_once=1) as app:
        async with app.site():
            handle = await app.start("a")
            await app.reason(handle)
            await app.net.disconnect()
            app.free_site()
            await app.blocker.result(TIMEOUT_S)
        app.gates["a"].set()
        machine.sleep(600)
        async with app.site(is_full=False):
            async with claim_waiting(site_store(app), []):
                pass  # This releases any expired permits immediately, whereas a worker would wait first.
            await (await app.work.submit("after the restart")).result(TIMEOUT_S)
            await app.net.connect()
            assert await app.at_site.handle(handle.id).result(TIMEOUT_S) == "center"
        assert "site" not in app.places("a")
