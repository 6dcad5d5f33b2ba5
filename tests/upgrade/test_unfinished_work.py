"""The work that an older release leaves unfinished continues after an upgrade, on `fogactors up` and on RabbitMQ."""

from collections.abc import Iterator
from itertools import pairwise
from pathlib import Path

import anyio
import pytest

from tests.support.fog import Services
from tests.support.polling import eventually
from tests.upgrade.machines import WAIT_S, Machine, empty_center
from tests.upgrade.project.app import DELAY_S

pytestmark = [pytest.mark.slow, pytest.mark.services, pytest.mark.also_up, pytest.mark.asyncio]

STARTED = (
    *("running", "step", "exclusive", "closed branch", "open branch", "parcel", "turn"),
    *("declared schedule", "added schedule", "Celery schedule"),
)
"""The texts that the old workers must have recorded before they are stopped."""


@pytest.fixture(scope="module")
def center(old_python: Path, shared_services: Services, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Machine]:
    with empty_center(tmp_path_factory.mktemp("upgrade") / "center", old_python, shared_services) as center:
        yield center


@pytest.fixture(scope="module", autouse=True)
def ids(center: Machine) -> dict[str, str]:
    """Leave work unfinished with the old release, upgrade, and return the IDs that it has generated."""
    return anyio.run(upgrade_with_unfinished_work, center)


async def upgrade_with_unfinished_work(center: Machine) -> dict[str, str]:
    await start_everything(center)
    ids = await center.call("start_work")
    await center.wait_for(*(f"{text} on old" for text in STARTED))
    await eventually(lambda: has_dead_letter(center), "the dead letter", WAIT_S)
    await center.stop()

    if center.services.is_up:
        await center.up()
    await center.call("queue_work")
    await center.stop()

    center.install_new_release()
    await start_everything(center)
    return ids


async def start_everything(center: Machine) -> None:
    beat = () if center.is_version_0_3 else ("--beat",)  # Version 0.3 always ran the schedules.
    celery = ("--celery", "celery_app", "--pool", "threads", *beat)
    if center.services.is_up:
        process = await center.up("app:shop", *celery)
        await process.line("worker-shop is up", WAIT_S)
    else:
        await center.run("topology", "apply")
        await center.serve("run", "dlq-reaper")
        await center.serve("worker", *celery)
        await center.serve("worker", "app:shop", "--processes", "1")


async def has_dead_letter(center: Machine) -> bool:
    return any(letter["id"] == "failed" for letter in await center.query("dlq", "list"))


async def test_finished_result_keeps_its_file(center: Machine):
    assert await center.call("is_reversed_photo", "shop", "finished-file")


@pytest.mark.parametrize("priority", ["high", "normal", "low"])
async def test_queued_task_runs(center: Machine, priority: str):
    assert await center.result(f"queued-{priority}") == f"{priority} on new"


async def test_queued_task_receives_its_file(center: Machine):
    assert await center.call("is_reversed_photo", "shop", "queued-file")


async def test_interrupted_task_runs_again(center: Machine):
    assert await center.result("running") == "running on new"


async def test_idempotency_key_detects_a_duplicate(center: Machine, ids: dict[str, str]):
    assert await center.submit("echo", "once", idempotency_key="order") == ids["once"]


async def test_unique_task_detects_a_duplicate(center: Machine, ids: dict[str, str]):
    assert await center.submit("unique", "unique") == ids["unique"]


async def test_flow_finishes_without_repeating_steps(center: Machine, ids: dict[str, str]):
    assert await center.call("flow_result", ids["flow"]) == "closed branch on old + open branch on new on new"


async def test_failed_flow_can_be_resumed(center: Machine, ids: dict[str, str]):
    assert await center.call("resume_photo_flow", ids["failed flow"])


async def test_dead_letter_can_be_replayed_with_its_file(center: Machine):
    async def has_succeeded() -> bool:
        return await center.call("state", "shop", "failed") == "succeeded"

    await center.run("dlq", "replay", "failed")
    await eventually(has_succeeded, "the result of the replay", WAIT_S)
    assert await center.call("is_reversed_photo", "shop", "failed")


@pytest.mark.parametrize("kind", ["declared", "added", "Celery"])
async def test_schedule_keeps_running(center: Machine, kind: str):
    await center.wait_for(f"{kind} schedule on new")


async def test_paused_schedule_stays_paused(center: Machine):
    assert await center.call("paused_schedules") == ["shop/tock"]


async def test_queued_event_is_handled(center: Machine):
    await center.wait_for("queued event on new")


async def test_actor_keeps_its_state_and_mailbox(center: Machine):
    assert await center.call("items", "ada", 3) == ["tea on old", "milk on new", "sugar on new"]


async def test_actor_repeats_its_reply_to_a_duplicate(center: Machine):
    assert await center.call("add_item", "ada", "tea", "order") == 1


async def test_actor_receives_the_awaited_result(center: Machine):
    assert await center.call("items", "order", 1) == ["parcel on new on new"]


@pytest.mark.parametrize("text", ["queued Celery task", "delayed Celery task", "CELERY CHAIN"])
async def test_celery_task_runs(center: Machine, text: str):
    await center.wait_for(f"{text} on new")


async def test_delayed_task_keeps_its_delay(center: Machine):
    assert await center.result("delayed") >= DELAY_S - 1  # A task may start up to one second early.


async def test_cancelled_task_stays_cancelled(center: Machine):
    assert await center.call("state", "shop", "cancelled") == "cancelled"


async def test_retry_reuses_the_saved_step(center: Machine):
    assert await center.result("retrying") == "step on old, attempt 2"


async def test_actor_timer_fires(center: Machine):
    assert await center.call("items", "timer", 1) == ["alarm on new"]


async def test_failed_turn_is_retried(center: Machine):
    assert await center.call("items", "retry", 1) == ["retried on new"]


async def test_waiting_tasks_keep_their_concurrency_limit(center: Machine):
    runs = await center.call("results", "shop", [f"exclusive-{number}" for number in range(5)])
    gaps_s = [started - finished for (_, finished), (started, _) in pairwise(sorted(runs))]
    assert min(gaps_s) >= 0


async def test_waiting_tasks_keep_their_rate_limit(center: Machine):
    starts = await center.call("results", "shop", [f"paced-{number}" for number in range(6)])
    assert max(starts) - min(starts) > 45


async def test_status_reports_only_the_dead_letters(center: Machine):
    status = await center.query("status")
    assert [problem for problem in status["problems"] if problem["code"] != "dead_letters"] == []
