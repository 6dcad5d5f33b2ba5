"""Test that a site reclaims a repeatable task if the center is silent, late or fails."""

from __future__ import annotations

import os
import sys

import anyio
import pytest

from fogactors import File, TaskCancelled, TaskExpired, TaskFailed
from fogactors.edge.offload import handover, offloader
from fogactors.edge.offload.estimates import MAX_FAILURES
from fogactors.edge.offload.policy import MAX_QUEUED, Decision
from fogactors.tasks.requests import CENTER
from tests.edge.offloading import App, center
from tests.support.errors import Mentions, raises
from tests.support.polling import TIMEOUT_S, eventually

pytestmark = [pytest.mark.system, pytest.mark.asyncio]


@pytest.fixture(params=[{}, {"at_once": 1}], ids=["unlimited", "limited"])
def options(request) -> dict[str, object]:
    return {"repeatable": True, **request.param}


@pytest.fixture(autouse=True)
def always_offload(monkeypatch) -> None:
    monkeypatch.setattr(offloader, "decide", lambda _: Decision("a test", MAX_QUEUED, 60))
    monkeypatch.setattr(handover, "LATE_S", 600)


@pytest.fixture
def short_timeout(always_offload, monkeypatch) -> None:
    monkeypatch.setattr(handover, "LATE_S", 0.5)


async def start_at_center(app: App, name: str, **options):
    """Submit a task whose central run waits for its gate, and wait until the site knows that the center has it."""
    app.gates[f"{name} at center"] = anyio.Event()
    handle = await app.work.options(**options).submit(name, File.from_bytes(os.urandom(5000), "frame.jpg"))
    await eventually(lambda: app.places(name), f"the start of {name}")
    await app.reason(handle)
    return handle


async def is_reclaimed(app: App, handle, reason: str) -> None:
    async def has_note() -> bool:
        return Mentions("reclaimed by the site", reason) in await app.notes(handle)

    await eventually(has_note, "the reclaim")


async def test_task_runs_once_if_the_center_is_healthy(tmp_path, options):
    async with center(tmp_path, **options) as app, app.site():
        assert await (await app.work.submit("a")).result(TIMEOUT_S) == "center"
        app.free_site()
        await (await app.work.options(offload=False).submit("last")).result(TIMEOUT_S)
        assert app.places("a") == ["center"]


async def test_site_runs_the_task_if_the_uplink_fails(tmp_path, options):
    async with center(tmp_path, **options) as app, app.site():
        handle = await start_at_center(app, "a")
        await app.net.disconnect()
        await is_reclaimed(app, handle, "the uplink was down")
        assert (await handle.status()).worker != CENTER
        app.free_site()
        assert await handle.result(TIMEOUT_S) == "site"


@pytest.mark.usefixtures("short_timeout")
async def test_site_runs_the_task_if_the_uplink_is_silent(tmp_path, options):
    async with center(tmp_path, **options) as app, app.site():
        await (await app.work.submit("first")).result(TIMEOUT_S)
        app.net.proxy.stall()
        handle = await app.work.submit("a")
        await is_reclaimed(app, handle, "")
        app.free_site()
        assert await handle.result(TIMEOUT_S) == "site"


@pytest.mark.slow
async def test_reclaimed_task_expires_at_the_site(tmp_path, options, machine):
    async with center(tmp_path, **options) as app, app.site():
        handle = await start_at_center(app, "a", deadline_s=100)
        await app.net.disconnect()
        await is_reclaimed(app, handle, "")
        machine.sleep(101)
        app.free_site()
        with pytest.raises(TaskExpired):
            await handle.result(TIMEOUT_S)
        assert "site" not in app.places("a")


async def test_logs_show_that_a_reclaimed_task_was_discarded(tmp_path, machine):
    async with center(tmp_path, repeatable=True, discard_expired=True) as app, app.site():
        handle = await start_at_center(app, "a", deadline_s=100)
        await app.net.disconnect()
        await is_reclaimed(app, handle, "")
        machine.sleep(101)
        app.free_site()
        await eventually(lambda: app.at_site.find_tasks(state="discarded"))
        command = [sys.executable, "-m", "fogactors", "task", "logs", handle.id]
        logs = await anyio.run_process(command, env=os.environ | {"FOGACTORS_URL": app.net.hub.url})
        assert logs.stderr.decode().endswith("the task has finished without starting: discarded\n")


async def test_expired_limited_task_does_not_wait_for_a_turn(tmp_path, machine):
    async with center(tmp_path, repeatable=True, rate="1/h") as app, app.site(is_full=False):
        await (await app.work.options(offload=False).submit("first")).result(TIMEOUT_S)
        handle = await start_at_center(app, "a", deadline_s=100)
        machine.sleep(101)
        await app.net.disconnect()
        with pytest.raises(TaskExpired):
            await handle.result(TIMEOUT_S)


@pytest.mark.usefixtures("short_timeout")
async def test_site_outcome_cancels_the_late_central_run(tmp_path, options):
    async with center(tmp_path, **options) as app, app.site():
        handle = await start_at_center(app, "a")
        await is_reclaimed(app, handle, "the center was late")
        app.free_site()
        await eventually(lambda: app.places("a") == ["center", "site", "interrupted"])
        assert await handle.result(TIMEOUT_S) == "site"


@pytest.mark.slow
@pytest.mark.usefixtures("short_timeout")
async def test_late_central_result_wins_if_the_site_is_busy(tmp_path, options):
    async with center(tmp_path, **options) as app, app.site():
        handle = await start_at_center(app, "a")
        await is_reclaimed(app, handle, "the center was late")
        app.gates["a at center"].set()
        assert await handle.result(TIMEOUT_S) == "center"
        app.free_site()
        await (await app.work.options(offload=False).submit("last")).result(TIMEOUT_S)
        assert app.places("a") == ["center"]


@pytest.mark.slow
async def test_site_runs_the_task_if_the_center_fails(tmp_path, options):
    async with center(tmp_path, **options) as app, app.site():
        app.central_error = OSError("the GPU is missing")
        handle = await app.work.submit("a")
        await is_reclaimed(app, handle, "the GPU is missing")
        app.free_site()
        assert await handle.result(TIMEOUT_S) == "site"


@pytest.mark.slow
async def test_failure_in_both_places_is_the_outcome(tmp_path, options):
    async with center(tmp_path, **options) as app, app.site():
        handle = await app.work.submit("a", failures=1)
        await is_reclaimed(app, handle, "a planned failure")
        app.free_site()
        with raises(TaskFailed, "a planned failure"):
            await handle.result(TIMEOUT_S)
        assert app.places("a") == ["center", "site"]


async def test_bad_inputs_do_not_stop_offloading(tmp_path, options):
    async with center(tmp_path, **options) as app, app.site():
        handles = [await app.work.submit("bad", failures=1) for _ in range(MAX_FAILURES)]
        for handle in handles:
            await is_reclaimed(app, handle, "a planned failure")
        app.free_site()
        await eventually(lambda: not app.net.site.offloader._handovers)
        await app.start("blocker 2", offload=False)
        assert await (await app.work.submit("good")).result(TIMEOUT_S) == "center"


async def test_site_runs_the_task_after_a_restart(tmp_path, options):
    async with center(tmp_path, **options) as app:
        async with app.site():
            handle = await start_at_center(app, "a")
        app.free_site()
        async with app.site(is_full=False):
            assert await app.at_site.handle(handle.id).result(TIMEOUT_S) == "site"


@pytest.mark.slow
async def test_cancellation_reaches_the_central_run(tmp_path, options):
    async with center(tmp_path, **options) as app, app.site():
        handle = await start_at_center(app, "a")
        await handle.cancel()
        await eventually(lambda: app.places("a") == ["center", "interrupted"])
        with pytest.raises(TaskCancelled):
            await handle.result(TIMEOUT_S)
