"""Test metrics end to end, from executor processes to the Prometheus page, on a real broker and Redis."""

import pytest

from fogactors import EventBus, PermanentError
from tests.features.actors.test_operations import up
from tests.support.fog import connected
from tests.support.page import Scraped, free_port, shows
from tests.support.polling import eventually

__all__ = ["up"]  # fixtures

pytestmark = [pytest.mark.services, pytest.mark.asyncio, pytest.mark.slow]


async def test_sink_exposes_task_metrics(fog):
    port, often = free_port(), {"METRICS__INTERVAL_S": "0.5"}
    light, heavy = await fog.executor("light", **often), await fog.executor("heavy", **often)
    reaper = fog.start("run", "dlq-reaper", **often)
    sink = fog.start("run", "metrics-sink", METRICS__PORT=str(port), **often)
    for each, what in ((reaper, "dlq-reaper is up"), (sink, "metrics-sink is up")):
        await each.line(what)

    for n in range(3):
        assert (await fog.submit("add", f"a={n}")).code == 0
    assert (await fog.submit("heavy", "value=1", "--tier", "heavy", "--priority", "high")).code == 0
    assert (await fog.submit("fails")).code == 1
    lane = ("normal", "tier-executor", "light")
    page = await shows(
        port,
        {
            ("fogactors_tasks_finished_total", "normal", "tier-executor", "succeeded", "light"): 3,
            ("fogactors_tasks_finished_total", "normal", "tier-executor", "failed", "light"): 1,
            ("fogactors_tasks_finished_total", "high", "tier-executor", "succeeded", "heavy"): 1,
            ("fogactors_task_wait_seconds_count", *lane): 4,
            ("fogactors_task_run_seconds_bucket", "+Inf", *lane): 4,
            ("fogactors_dead_letters_total", "failed", "dlq-reaper"): 1,
            ("fogactors_tier_running_tasks", "tier-executor", "light"): 0,
            ("fogactors_store_unavailable", "tier-executor"): 0,
            ("fogactors_queue_messages", "dlq"): 0,
            ("fogactors_sink_reports_total", "rejected"): 0,
        },
    )
    assert page["fogactors_node_memory_bytes",] > page["fogactors_node_memory_used_bytes",] > 0
    assert page["fogactors_process_resident_bytes", "dlq-reaper"] > 10 << 20

    # A dead process disappears after three intervals, and the others remain.
    light.kill9()
    page = await shows(port, {("fogactors_tier_running_tasks", "tier-executor", "heavy"): 0})
    await eventually(lambda: _gone(port, ("fogactors_tier_running_tasks", "tier-executor", "light")), "it vanishes")
    assert ("fogactors_tier_running_tasks", "tier-executor", "heavy") in await Scraped.of(port)

    # A restarted sink has no saved state but recovers all metrics.
    assert (await sink.stop()).code == 0
    again = fog.start("run", "metrics-sink", METRICS__PORT=str(port), **often)
    await again.line("metrics-sink is up")
    await shows(port, {("fogactors_tasks_finished_total", "high", "tier-executor", "succeeded", "heavy"): 1})
    for each in (heavy, reaper, again):
        assert (await each.stop()).code == 0


SHOP = """
from fogactors import RetryPolicy, Service

shop = Service("shop")

@shop.task(retry=RetryPolicy(attempts=2, first_s=1))
async def charge() -> None:
    raise ValueError("declined")
"""


async def test_up_exports_problems_and_metrics_by_task(up):
    (up.fog.folder / "shop.py").write_text(SHOP)
    port = free_port()
    await up.start("shop:shop", "--data", "data", METRICS__PORT=str(port), METRICS__INTERVAL_S="0.3")
    await shows(port, {("fogactors_problem", "dead_letters", "warning"): 0})
    assert (await up.run("submit", "charge", "--service", "shop:shop")).code == 1
    wanted = {
        ("fogactors_service_tasks_finished_total", "shop", "failed", "shop.charge"): 1,
        ("fogactors_service_tasks_retried_total", "shop", "shop.charge"): 1,
        ("fogactors_service_task_run_seconds_count", "shop", "shop.charge"): 1,
        ("fogactors_problem", "dead_letters", "warning"): 1,
        ("fogactors_problem", "status_incomplete", "warning"): 0,
    }
    await shows(port, wanted)
    assert (await up.process.stop()).code == 0


async def test_event_dead_letter_counter_starts_at_zero(fog):
    async def refuse(event):
        raise PermanentError("no")

    port, series = free_port(), ("fogactors_dead_letters_total", "failed", "dlq-reaper")
    await fog.role("dlq-reaper", METRICS__INTERVAL_S="0.5")
    await fog.role("metrics-sink", METRICS__INTERVAL_S="0.5", METRICS__PORT=str(port))
    await shows(port, {series: 0})
    async with EventBus(fog.services.amqp_url, source="shop") as events:
        await events.subscribe("order.paid", refuse, group="mail")
        await events.publish("order.paid")
        await shows(port, {series: 1})


async def _gone(port, key):
    return key not in await Scraped.of(port)


async def test_unconsumed_metrics_reports_expire_on_broker(fog):
    async with connected(fog.services) as bus:
        await bus.purge("metrics.node")
        executor = await fog.executor("light", METRICS__INTERVAL_S="0.2")

        async def waiting():
            return (await bus.inspect("metrics.node")).ready > 0

        async def none():
            return (await bus.inspect("metrics.node")).ready == 0

        await eventually(waiting, "a report waits")
        assert (await executor.stop()).code == 0
        await eventually(none, "none is left")


LAB = """
import asyncio

from fogactors import Service

lab = Service("lab")

@lab.task(needs={"gpu": 0.5})
async def hold() -> None:
    await asyncio.sleep(600)

@lab.task(needs={"gpu": 1}, batch=8)
async def embed(texts: list[str]) -> None: ...

@lab.task(needs={"camera": 1}, on="roof")
async def photograph() -> None: ...

@lab.task(needs={"gpu": 3})
async def train() -> None: ...
"""


async def test_devices_and_batches_reach_the_metrics_and_status(up):
    (up.fog.folder / "lab.py").write_text(LAB)
    port = free_port()
    often = {"METRICS__INTERVAL_S": "0.3", "HEARTBEAT__INTERVAL_S": "0.5"}
    options = ("--data", "data", "--provides", "gpu=0,1", "--label", "roof")
    await up.start("lab:lab", *options, METRICS__PORT=str(port), **often)
    assert (await up.run("submit", "embed", "texts=a", "--service", "lab:lab")).code == 0
    for task in ("hold", "photograph", "train"):
        assert (await up.run("submit", task, "--service", "lab:lab", "--no-wait")).code == 0
    wanted = {
        ("fogactors_service_task_batch_size_bucket", "1", "lab", "lab.embed"): 1,
        ("fogactors_node_device_reserved_ratio", "0", "gpu"): 0.5,
        ("fogactors_node_device_reserved_ratio", "1", "gpu"): 0,
    }
    await shows(port, wanted)

    async def is_reported() -> bool:
        status = await up.run("status")
        texts = ("--provides gpu=0,1,2", "--provides camera=0", "gpu 0.5/2", "mean size")
        return all(text in status.out for text in texts)

    await eventually(is_reported, "the devices, the missing ones and the batches")
