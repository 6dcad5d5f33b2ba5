"""Test on a real broker and Redis that each role has exactly the permissions that it needs."""

from __future__ import annotations

import json
import os
import sys
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, replace
from fnmatch import fnmatchcase
from secrets import token_urlsafe
from typing import Any
from urllib.parse import quote
from uuid import uuid4

import aiormq
import anyio
import httpx2
import pytest
from pamqp.commands import Basic

from fogactors import QueueTask, Service, Settings, TaskQueue, chain, gather
from fogactors.bus.amqp import AmqpBus
from fogactors.errors import AccessRefused, NoSuchService, TopologyMismatch
from fogactors.features.limits.unique_store import UniqueStore
from fogactors.features.messaging import Event, EventBus, RPCClient, RPCServer
from fogactors.features.messaging.rpc_consumer import service_queue
from fogactors.features.steps.store import StepStore
from fogactors.runtime.config.settings import load
from fogactors.runtime.program import Program
from fogactors.store import RESULT_TTL_S
from fogactors.store.pending import FOREVER_S
from fogactors.util.clock import utc_now
from fogactors.util.timings import Timings
from fogactors.wire import Queue, Topology, fog_topology
from fogactors.wire.access import ACCESS_ROLES, AccessRole, User
from fogactors.wire.messages import TaskResult
from fogactors.wire.permissions import user_definitions
from fogactors.wire.work import work_queue
from tests.features.steps.test_waits import waits_for
from tests.services import ServiceUnavailable, skip_or_fail
from tests.store import far
from tests.store.walled import AclRedis
from tests.support.errors import Mentions, raises
from tests.support.fog import Fog, Services
from tests.support.polling import eventually

pytestmark = [pytest.mark.services, pytest.mark.asyncio]

TIERS = ("light", "medium", "heavy")
JOBS = {
    "light": ("tier-executor", ("light",)),
    "medium": ("tier-executor", ("medium",)),
    "reaper": ("dlq-reaper", ()),
    "sink": ("metrics-sink", ()),
    "sentinel": ("node-sentinel", ()),
    "beat": ("heartbeat", ()),
    "submitter": ("submitter", ()),
    "asker": ("task-submitter", ()),
    "worker": ("task-worker", ()),
    "publisher": ("event-publisher", ()),
    "subscriber": ("event-subscriber", ()),
    "caller": ("rpc-caller", ()),
    "server": ("rpc-server", ()),
    "operator": ("operator", ()),
    "boss": ("admin", ()),
}
WORKS = ("task-worker", "event-publisher", "event-subscriber", "rpc-server")
ASKS = ("task-submitter", "event-publisher", "rpc-caller")
SEVERAL = {
    "app": ASKS,
    "workers": (*WORKS, *ASKS),
    "executors": ("tier-executor", *WORKS, *ASKS),
    "calls": ("heartbeat", "rpc-server"),
}
"""The users of a service, with the roles that its features need."""


TABLES = {
    "light": "worker1",
    "medium": "worker2",
    "sink": "metrics",
    "beat": "worker3",
    "boss": "admin",
    "app": "submitter",
    "worker": "worker1",
    "workers": "worker1",
    "executors": "worker1",
    "calls": "worker1",
    "server": "worker1",
}
"""The default `[users]` table for each job whose name differs from the table's name."""


@dataclass(frozen=True)
class Walled:
    """Services with restricted users.

    `services` connects as the broker's administrator. `users` is keyed by the names in `JOBS` and `SEVERAL`. Each user
    exists on both servers and has a name unique to this module, because all virtual hosts share the broker's users.
    """

    services: Services
    redis: AclRedis
    users: dict[str, User]

    def amqp_url(self, job: str) -> str:
        return self.services.as_user(self.users[job].name, self.users[job].password).amqp_url

    def as_(self, job: str) -> dict[str, Any]:
        """Return options that run a command as this user: URLs without credentials, `[node] user` and a password."""
        table = TABLES.get(job, job)
        return {
            "services": Services(
                f"amqp://{self.services.address}/{quote(self.services.vhost, safe='')}",
                f"http://{self.services.management_url.rpartition('@')[2]}",
                f"redis://127.0.0.1:{self.redis.port}/0",
            ),
            "NODE__USER": table,
            f"USERS__{table.upper()}__LOGIN": self.users[job].name,
            f"USERS__{table.upper()}__PASSWORD": self.users[job].password,
        }


@pytest.fixture(scope="module")
def walled(services: Services) -> Iterator[Walled]:
    suffix = uuid4().hex[:6]
    users = {job: User(f"{job}-{suffix}", (role,), tiers, token_urlsafe(12)) for job, (role, tiers) in JOBS.items()}
    users |= {job: User(f"{job}-{suffix}", roles, TIERS, token_urlsafe(12)) for job, roles in SEVERAL.items()}
    redis = AclRedis(users)
    try:
        anyio.run(redis.start)
    except ServiceUnavailable as error:
        skip_or_fail(error)
    try:
        services.api("POST", "/definitions", user_definitions(users.values(), TIERS, services.vhost))
        yield Walled(services, redis, users)
    finally:
        for user in users.values():
            with suppress(httpx2.HTTPStatusError):
                services.api("DELETE", f"/users/{user.name}")
        anyio.run(redis.stop, 0)


@asynccontextmanager
async def client(walled: Walled, job: str) -> AsyncIterator[AmqpBus]:
    bus = AmqpBus(walled.amqp_url(job), name=job)
    await bus.open()
    try:
        yield bus
    finally:
        with anyio.CancelScope(shield=True):
            await bus.close()


# -- required operations are allowed


async def test_reaper_may_reclaim_the_data_of_a_purged_task(walled: Walled, monkeypatch):
    """This test comes first, because it needs empty queues."""
    user = walled.users["reaper"]
    own = walled.services.as_user(user.name, user.password)
    urls = {"BUS__URL": own.amqp_url, "BUS__MANAGEMENT_URL": own.management_url}
    urls["STORE__URL"] = walled.redis.url_of("reaper")
    settings = load(None, {f"FOGACTORS_{key}": url for key, url in urls.items()}, default_ok=True)
    monkeypatch.setattr(Settings, "timings", Timings(horizon_s=0.5))
    overdue_s = FOREVER_S - 3600
    async with far.client(walled.redis.url) as store:
        await store.cancel(TaskResult(task_id="a", name="", state="cancelled", finished=utc_now()), keep_s=overdue_s)
        await StepStore(store).put("b", "step", "1", overdue_s)
        await UniqueStore(store).claim("task args:1", "c", overdue_s, 0)
        await store.join("fog:actor:types", "shop/Cart")

        async def is_reclaimed() -> bool:
            ttls_ms = [
                await store.transport.command("read", "PTTL", key) for key in ("fog:steps:b", "fog:unique:task:c")
            ]
            return max(ttls_ms) <= RESULT_TTL_S * 1000 and not await store.cancelled()

        async with Program.start(settings, ("dlq-reaper",)):
            await eventually(is_reclaimed, "the reaper to delete the data")


@pytest.mark.slow
async def test_tasks_run_with_separate_user_per_role(fog: Fog, walled: Walled, tmp_path):
    executor = await fog.executor("light", **walled.as_("light"))
    helper = await fog.executor("medium", **walled.as_("medium"))
    reaper = await fog.role("dlq-reaper", **walled.as_("reaper"))
    submitter, operator = walled.as_("submitter"), walled.as_("operator")

    done = await fog.submit("add", "--args", '{"a": 40, "b": 2}', **submitter)
    assert (done.code, done.out.strip()) == (0, "42"), f"{done} {executor}"
    again = await fog.submit(
        "twice", "--args", json.dumps({"mark": str(tmp_path / "m")}), "-i", fog.module, **submitter
    )
    assert (again.code, again.out.strip()) == (0, '"at last"'), f"{again} {executor} {helper}"
    medium = await fog.submit("add", "--args", '{"a": 1}', "--tier", "medium", **submitter)
    assert (medium.code, medium.out.strip()) == (0, "2"), f"{medium} {helper}"

    failed = await fog.submit("fails", **submitter)
    assert failed.code == 1, f"{failed} {executor}"

    async def parked() -> bool:
        listed = await fog.run("dlq", "list", "--json", **operator)
        return "no luck" in listed.out

    await eventually(parked, f"the dead letter, in {reaper}")
    replayed = await fog.run("dlq", "replay", "--all", **operator)
    assert replayed.code == 0, replayed

    roles = {each["role"] for each in json.loads((await fog.run("ping", "--json", **operator)).out)}
    assert roles == {"tier-executor-light", "tier-executor-medium", "dlq-reaper"}
    beats = {each["role"]: each for each in json.loads((await fog.run("nodes", "--json", **operator)).out)}
    assert beats.keys() >= roles
    assert (beats["tier-executor-light"]["tier"], beats["tier-executor-light"]["running"]) == ("light", 0)
    for command in (executor, helper, reaper):
        assert (await command.stop()).code == 0
        errors = [line for line in command.log if line["level"] in ("warning", "error")]
        assert [line for line in errors if "refuse" in json.dumps(line).lower()] == []


async def test_restricted_users_can_cancel_pause_and_drain(fog: Fog, walled: Walled, tmp_path):
    executor = await fog.executor("light", **walled.as_("light"))
    submitter, operator = walled.as_("submitter"), walled.as_("operator")
    args = json.dumps({"mark": str(tmp_path / "mark"), "until": str(tmp_path / "until")})
    sent = await fog.submit("hold", "--args", args, "--no-wait", **submitter)
    await eventually((tmp_path / "mark").exists, f"the task runs, {sent} {executor}")

    async def is_running():
        return (await fog.run("task", "status", sent.out.strip(), **submitter)).out.split()[1] == "running"

    await eventually(is_running, "the status")
    assert (await fog.run("task", "cancel", sent.out.strip(), **submitter)).code == 0
    refused = await fog.run("pause", **submitter)
    assert (refused.code, " ".join(refused.said) == Mentions("pause", "operator")) == (2, True), refused
    for command in ("pause", "resume"):
        assert (await fog.run(command, **operator)).code == 0
    assert (await fog.run("tree", "--live", **operator)).code == 0
    node = json.loads((await fog.run("ping", "--json", **operator)).out)[0]["node"]
    assert (await fog.run("drain", node, **operator)).code == 0
    assert (await executor.wait()).code == 0


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux hides the memory of a process from its own account")
async def test_process_task_cannot_read_executor_password(fog: Fog, walled: Walled):
    # Drop capabilities as a container does, because the tests may run as root, which can read every process.
    plain = ("setpriv", "--bounding-set=-all") if os.geteuid() == 0 else ()
    executor = await fog.executor("light", via=plain, **walled.as_("light"))
    password = walled.users["light"].password
    done = await fog.submit("search", "--args", json.dumps({"text": password}), **walled.as_("submitter"))
    assert (done.code, done.out.strip()) == (0, "[]"), f"{done} {executor}"


async def test_admin_can_apply_and_diff_topology(fog: Fog, walled: Walled):
    boss = walled.as_("boss")
    assert (await fog.run("topology", "apply", **boss)).code == 0
    assert (await fog.run("topology", "diff", **boss)).code == 0


async def test_role_reports_missing_required_topology(fog: Fog, walled: Walled):
    path = f"/queues/{quote(walled.services.vhost, safe='')}/results.pending"
    walled.services.api("DELETE", path)
    try:
        light = await fog.executor("light", **walled.as_("light"))  # the executor does not use this queue
        reaper = await fog.run("run", "dlq-reaper", **walled.as_("reaper"))
        assert reaper.code == 2, reaper
        assert " ".join(reaper.said) == Mentions("results.pending", "fogactors topology apply")
        assert (await light.stop()).code == 0
    finally:
        assert (await fog.run("topology", "apply", **walled.as_("boss"))).code == 0


@pytest.mark.versions
async def test_service_call_works_with_separate_users(walled: Walled):
    async def twice(number: int) -> int:
        return 2 * number

    service = f"t{uuid4().hex[:8]}.rpc"
    async with RPCServer(walled.amqp_url("server"), service) as server, RPCClient(walled.amqp_url("caller")) as caller:
        with raises(NoSuchService, code="no_queue"):
            await caller.call(service, 1)
        server.register_handler(twice)
        await server.start()
        assert await caller.call(service, 21) == 42
        with pytest.raises(AccessRefused):
            await caller.session.bus.consume(service_queue(service), lambda _: None, prefetch=1)
        with pytest.raises(AccessRefused):
            await caller.session.bus.declare(Topology(queues=(Queue("rpc.mine"),)))
        for name in ("rpc.", "rpcx", "tasks.mine", f"ctl.{walled.users['caller'].name}.x"):
            with pytest.raises(AccessRefused):
                await server.session.bus.declare(Topology(queues=(Queue(name),)))
        await server.stop()
        with raises(NoSuchService, code="no_consumer"):
            await caller.call(service, 1)


@pytest.mark.versions
async def test_event_publisher_and_subscriber_have_separate_permissions(walled: Walled):
    seen: list[str] = []

    async def fail_once(event: Event[dict[str, int]]) -> None:
        seen.append(f"group {event.attempt}")
        if event.attempt == 1:
            raise ConnectionError("not yet")

    async with (
        EventBus(walled.amqp_url("publisher"), source="maker") as maker,
        EventBus(walled.amqp_url("subscriber"), source="reader", store=walled.redis.url_of("subscriber")) as reader,
    ):
        group = await reader.subscribe("shop.order.*", fail_once, group=f"g{uuid4().hex[:6]}")
        await reader.subscribe("shop.#", lambda event: seen.append("live"))
        await maker.publish("shop.order.paid", {"id": 1})
        await eventually(lambda: sorted(seen) == ["group 1", "group 2", "live"], f"the event, and once more; {seen}")
        with pytest.raises(AccessRefused):
            await maker.subscribe("shop.#", print)
        with pytest.raises(AccessRefused):
            await reader.publish("shop.order.paid", {"id": 2})
        await reader.unsubscribe(group, forget=True)


@pytest.mark.versions
async def test_task_queue_producer_and_consumer_have_separate_permissions(walled: Walled):
    name = f"t{uuid4().hex[:8]}.tasks"

    async def fail_once(task: QueueTask[int]) -> int:
        if task.retry_count == 0:
            raise ConnectionError("not yet")
        return 2 * task.data

    ask = TaskQueue(walled.amqp_url("asker"), name, store=walled.redis.url_of("asker"))
    work = TaskQueue(walled.amqp_url("worker"), name, store=walled.redis.url_of("worker"))
    with raises(TopologyMismatch, "worker"):
        async with ask:
            raise AssertionError
    async with work as worker, ask as asker:
        worker.register_handler("twice", fail_once)
        await worker.start()
        handle = await asker.submit("twice", 21, priority=8, idempotency_key="k")
        assert await asker.submit("twice", 21, idempotency_key="k") == handle
        assert await handle.result(timeout=15) == 42
        late = await asker.submit("twice", 1, delay=600)
        assert (await late.cancel()).state == "cancelled"
        assert await asker.size() == 0
        with pytest.raises(AccessRefused):
            await asker.session.bus.consume(work_queue(name), lambda _: None, prefetch=1)
        for mine in ("tasks.mine", "mine"):
            with pytest.raises(AccessRefused):
                await worker.session.bus.declare(Topology(queues=(Queue(mine),)))


SERVICE = """
from fogactors import Event, Service

service = Service("{name}")


@service.task
async def double(number: int) -> int:
    return 2 * number


@service.rpc
async def add_one(number: int) -> int:
    return number + 1


@service.on("numbers.*")
async def heard(event: Event[int]) -> None:
    print("heard", event.data, flush=True)


@service.task
async def all_of_it(number: int) -> int:
    await service.publish("numbers.new", number)
    handle = await double.submit(number)
    return await add_one.call(await handle.result(timeout=20))
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("job", "words"), [("workers", ("worker", "{}")), ("executors", ("run", "tier-executor", "--tier", "light"))]
)
async def test_service_users_have_all_required_permissions(fog: Fog, walled: Walled, job: str, words: tuple[str]):
    name = f"app_{uuid4().hex[:8]}"
    (fog.folder / f"{name}.py").write_text(SERVICE.format(name=name))
    place = f"{name}:service"
    worker = fog.start(*(word.format(place) for word in words), TASKS__SERVICE=place, **walled.as_(job))
    await worker.line(" is up ")
    done = await fog.run("submit", "--service", place, "all_of_it", "number=20", **walled.as_("app"))
    assert (done.code, done.out.strip()) == (0, "41"), f"{done} {worker}"
    await eventually(lambda: "heard 20" in worker.out, f"the event, in {worker}")
    assert (await worker.stop()).code == 0


SCHEDULED = """
import asyncio

from fogactors import Service

service = Service("{name}")


@service.every(seconds=2, overlap="replace")
async def endless() -> None:
    try:
        await asyncio.Event().wait()
    finally:
        print("replaced", flush=True)
"""


async def test_worker_can_replace_scheduled_runs_and_operator_can_pause(fog: Fog, walled: Walled):
    name = f"app_{uuid4().hex[:8]}"
    (fog.folder / f"{name}.py").write_text(SCHEDULED.format(name=name))
    login = walled.services.as_user(walled.users["worker"].name, walled.users["worker"].password)
    worker = fog.start("worker", f"{name}:service", services=replace(login, redis_url=walled.redis.url_of("worker")))
    await eventually(lambda: "replaced" in worker.out, "a replaced run")
    assert (await fog.run("schedule", "pause", f"{name}/endless", **walled.as_("operator"))).code == 0
    assert "paused" in (await fog.run("schedule", "list", name, **walled.as_("operator"))).out


FLOW = """
from fogactors import Service

service = Service("{name}")


@service.task(name="double")
async def double(number: int) -> int:
    return 2 * number
"""


async def test_submitter_worker_and_reaper_can_each_advance_flow(fog: Fog, walled: Walled):
    name = f"app_{uuid4().hex[:8]}"
    (fog.folder / f"{name}.py").write_text(FLOW.format(name=name))
    await fog.start("worker", f"{name}:service", **walled.as_("worker")).line(" is up ")
    service = Service(name, url=walled.amqp_url("asker"), store=walled.redis.url_of("asker"))

    @service.task(name="double")
    async def double(number: int) -> int: ...

    async with service:
        assert await (await chain(double.call(1), double).submit()).result(30) == 4
        delayed = gather([double.options(delay_s=3600).call(1)], errors="return")
        handle = await chain(delayed, double.call(21)).submit()
        await fog.role("dlq-reaper", **walled.as_("reaper"))
        await service.handle(f"{handle}.1").cancel()  # no worker has this step, so the reaper publishes the next one
        assert await handle.result(30) == 42


WORKFLOW = """

from fogactors import Context


@service.task(name="approve")
async def approve(ctx: Context = Context()) -> int:
    return await ctx.run("double", double.call(await ctx.wait_for("number", int, timeout=600)))
"""


async def test_submitter_can_resume_a_workflow(fog: Fog, walled: Walled):
    name = f"app_{uuid4().hex[:8]}"
    (fog.folder / f"{name}.py").write_text(FLOW.format(name=name) + WORKFLOW)
    await fog.start("worker", f"{name}:service", **walled.as_("worker")).line(" is up ")
    service = Service(name, url=walled.amqp_url("asker"), store=walled.redis.url_of("asker"))

    @service.task(name="approve")
    async def approve() -> int: ...

    async with service:
        handle = await approve.submit()
        await waits_for(handle, "number")
        await handle.signal("number", 21)
        assert await handle.result(30) == 42


@pytest.mark.slow
async def test_operator_can_manage_flows(fog: Fog, walled: Walled):
    name, operator = f"app_{uuid4().hex[:8]}", walled.as_("operator")
    (fog.folder / f"{name}.py").write_text(FLOW.format(name=name))
    await fog.start("worker", f"{name}:service", **walled.as_("worker")).line(" is up ")
    service = Service(name, url=walled.amqp_url("asker"), store=walled.redis.url_of("asker"))

    @service.task(name="double")
    async def double(number: str) -> int: ...  # The worker rejects this argument.

    async with service:
        waiting = await chain(double.options(delay_s=3600).call("a")).submit()
        failed = await chain(double.call("a")).submit()
        assert (await failed.outcome(30)).state == "failed"
        listed = await fog.run("flow", "list", **operator)
        assert listed.out == Mentions(waiting.id, "chain(double)", "0/1"), listed
        shown = await fog.run("flow", "show", failed.id, **operator)
        assert shown.out == Mentions(f"{failed.id}.1 (double) failed", "number"), shown
        assert f"flow show {failed.id}" in (await fog.run("task", "status", failed.id, **operator)).err
        resumed = await fog.run("flow", "resume", failed.id, **operator)
        assert (resumed.code, resumed.said) == (0, [])
        assert (await failed.outcome(30)).generation == 1
        assert (await waiting.cancel()).state == "cancelled"


PLACED = """
from fogactors import Context, Service

service = Service("{name}")


@service.task(name="where")
async def where(ctx: Context = Context()) -> str:
    return ctx.node
"""


async def test_restricted_submitter_can_use_new_labels_and_sizes(fog: Fog, walled: Walled):
    name = f"app_{uuid4().hex[:8]}"
    (fog.folder / f"{name}.py").write_text(PLACED.format(name=name))
    service = Service(name, url=walled.amqp_url("asker"), store=walled.redis.url_of("asker"))

    @service.task(name="where")
    async def where() -> str: ...

    async def start(node: str, *options: str) -> None:
        await fog.start("worker", f"{name}:service", *options, NODE__NAME=node, **walled.as_("worker")).line(" is up ")

    await start("small", "--cpu", "1")
    async with service:
        large = await where.options(on="gpu", cpu=4).submit()
        await start("large", "--cpu", "4", "--label", "gpu")
        assert await large.result(30) == "large"
        handles = await where.options(delay_s=1).submit_each()
        assert {node: await each.result(30) for node, each in handles.items()} == {"large": "large", "small": "small"}


CALLS = """
from fogactors import Service

service = Service("{name}")


@service.rpc
def one() -> int:
    return 1
"""


@pytest.mark.slow
@pytest.mark.parametrize("job", ["calls", "server"])
async def test_call_only_service_needs_no_other_permissions(fog: Fog, walled: Walled, job: str):
    name = f"app_{uuid4().hex[:8]}"
    (fog.folder / f"{name}.py").write_text(CALLS.format(name=name))
    worker = fog.start("worker", f"{name}:service", **walled.as_(job))
    await worker.line(" is up ")
    async with RPCClient(walled.amqp_url("caller")) as caller:
        assert await caller.call(f"{name}.one", {}, timeout=10) == 1
    if job == "calls":
        assert f"worker-{name}" in (await fog.run("tree", "--live", "--wait", "3", **walled.as_("operator"))).out
    else:  # This user may not receive commands.
        await worker.line("cannot reply")
    assert (await worker.stop()).code == 0


# -- all other operations are denied


@dataclass(frozen=True)
class Allowed:
    """All broker operations that a role may perform. In a name, `*` matches any text, and `ME` is the user's name.

    A binding is written as `<exchange> <key>`. `tiers` and `services` are the settings of the user.
    """

    role: AccessRole
    tiers: tuple[str, ...] = ()
    services: tuple[str, ...] = ()
    reads: tuple[str, ...] = ()
    binds: tuple[str, ...] = ()
    publishes: tuple[str, ...] = ()
    declares: tuple[str, ...] = ()


ALLOWED = [
    Allowed(
        "tier-executor",
        tiers=("light",),
        reads=("tasks.high_priority", "tasks.normal", "tasks.low_priority", "cancellations"),
        binds=("system.fanout", "tasks.fanout", "cancellations"),
        publishes=(
            "results.topic",
            "replies.topic",
            "metrics.topic",
            "tasks.direct",
            "cancellations",
            "dlx",
            "retry.*",
        ),
        declares=("work._tiers.*", "ctl.ME.*", "store.witness"),
    ),
    Allowed(
        "tier-executor",
        tiers=("medium",),
        reads=("tasks.high_priority", "tasks.normal", "tasks.low_priority", "tasks.*.medium", "cancellations"),
        binds=("system.fanout", "tasks.fanout", "cancellations"),
        publishes=(
            "results.topic",
            "replies.topic",
            "metrics.topic",
            "tasks.direct",
            "cancellations",
            "dlx",
            "retry.*",
        ),
        declares=("work._tiers.*", "ctl.ME.*", "store.witness"),
    ),
    Allowed(
        "dlq-reaper",
        reads=("dlq", "dlq.parked", "results.pending", "results.kept", "events.*"),
        binds=("system.fanout", "dlq.parked"),
        publishes=(
            "results.topic",
            "replies.topic",
            "metrics.topic",
            "tasks.direct",
            "taskqueues.topic",
            "dlq.parked",
            "dlx",
            "retry.*",
        ),
        declares=("ctl.ME.*", "dlq.parked", "dlq.copy", "dlq.lock", "store.witness"),
    ),
    Allowed(
        "metrics-sink",
        reads=("metrics.node",),
        binds=("system.fanout",),
        publishes=("replies.topic",),
        declares=("ctl.ME.*",),
    ),
    Allowed(
        "node-sentinel",
        binds=("system.fanout",),
        publishes=("cluster.fanout", "replies.topic", "metrics.topic"),
        declares=("ctl.ME.*",),
    ),
    Allowed(
        "heartbeat",
        binds=("system.fanout",),
        publishes=("replies.topic",),
        declares=("ctl.ME.*",),
    ),
    Allowed(
        "submitter",
        binds=("replies.topic reply.ME.*",),
        publishes=("tasks.direct", "tasks.fanout", "cancellations", "retry.*"),
        declares=("ctl.ME.*",),
    ),
    Allowed(
        "task-submitter",
        binds=("replies.topic reply.ME.*",),
        publishes=("taskqueues.topic", "tasks.fanout", "cancellations", "retry.*"),
        declares=("ctl.ME.*",),
    ),
    Allowed(
        "task-worker",
        reads=("cancellations",),
        binds=(
            "taskqueues.topic work.*",
            "taskqueues.topic due.work.*",
            "system.fanout",
            "tasks.fanout",
            "cancellations",
        ),
        publishes=(
            "results.topic",
            "replies.topic",
            "metrics.topic",
            "dlx",
            "retry.*",
            "taskqueues.topic",
            "tasks.fanout",
            "cancellations",
        ),
        declares=("work.*", "due.work.*", "ctl.ME.*", "store.witness"),
    ),
    Allowed(
        "event-publisher",
        publishes=("events.topic",),
    ),
    Allowed(
        "event-subscriber",
        binds=("events.topic *",),
        publishes=("dlx", "retry.*"),
        declares=("events.*", "live.events.*"),
    ),
    Allowed(
        "rpc-caller",
        binds=("replies.topic reply.ME.*",),
        publishes=("calls.topic",),
        declares=("ctl.ME.*",),
    ),
    Allowed(
        "rpc-server",
        binds=("calls.topic *",),
        publishes=("replies.topic",),
        declares=("rpc.*",),
    ),
    Allowed(
        "rpc-server",
        services=("shop",),
        binds=("calls.topic shop", "calls.topic shop.*"),
        publishes=("replies.topic",),
        declares=("rpc.shop", "rpc.shop.*"),
    ),
    Allowed(
        "site-gateway",
        reads=("site.up.*", "cancellations"),
        binds=(
            "taskqueues.topic work.*@*",
            "taskqueues.topic due.work.*@*",
            "replies.topic reply.ME.*",
            "system.fanout",
            "tasks.fanout",
            "cancellations",
        ),
        publishes=(
            "replies.topic",
            "events.topic",
            "calls.topic",
            "retry.*",
            "taskqueues.topic",
            "tasks.fanout",
            "cancellations",
        ),
        declares=("ctl.ME.*", "work.*@*", "due.work.*@*"),
    ),
    Allowed(
        "operator",
        reads=("*",),
        binds=("*",),
        publishes=(
            "tasks.direct",
            "taskqueues.topic",
            "system.fanout",
            "tasks.fanout",
            "cancellations",
            "dlq.parked",
            "retry.*",
        ),
        declares=("ctl.ME.*",),
    ),
]
KEYS = {
    "tasks.direct": ["normal"],
    "results.topic": ["#", "results.success.x", "reply.ME.x"],
    "replies.topic": ["#", "reply.#", "reply.*.x", "reply.ME.x", "reply.ME.#", "reply.other.x"],
    "taskqueues.topic": ["#", "*.shop", "work.shop", "work.bank.low", "due.work.shop", "research.tasks"],
    "calls.topic": ["#", "*", "shop", "shop.orders", "bank"],
    "metrics.topic": ["#"],
    "events.topic": ["#", "shop.order.paid"],
    "dlx": ["#"],
}
"""Routing keys of the bindings to try. A fanout exchange has none. `ME` stands for the user's name."""
MADE = [
    *("ctl.ME.x", "ctl.other.x", "ctl.ME", "xctl.ME.x", "amq.gen-x", "mine", "tasks.mine"),
    *("rpc.shop", "rpc.shop.orders", "rpc.shops", "rpc.bank", "rpcx", "work.shop", "workx", "due.work.shop", "due.x"),
    *("events.shop.x", "live.events.x", "work.shop.light@ME.high", "work.shop.light@other", "work.bank.light@ME"),
]
"""Queues that could be created at runtime."""

Use = Callable[[Any], Awaitable[object]]


async def is_allowed(connection: Any, use: Use) -> bool:
    """Return whether the broker permits an operation.

    The broker checks permissions first. Each operation contains a deliberate mistake, so a permitted one is rejected
    afterward and has no effect.
    """
    try:
        await use(await connection.channel())
    except aiormq.exceptions.ChannelAccessRefused:
        return False
    except aiormq.exceptions.ChannelPreconditionFailed, aiormq.exceptions.ChannelNotFoundEntity:
        return True
    raise AssertionError("the broker did what it was to refuse")


def uses(me: str, own: str) -> Iterator[tuple[int, str, Use]]:
    """Yield the kind, resource name and operation of each check. `own` is a queue that the user owns.

    The kind is 0 for reading, 1 for binding, 2 for publishing and 3 for declaring.
    """
    topology = fog_topology()
    somebody = Basic.Properties(user_id="somebody-else")
    for name in (*(queue.name for queue in topology.queues), *(name.replace("ME", me) for name in MADE)):
        yield 0, name, lambda channel, name=name: channel.basic_consume(name, print, arguments={"x-priority": "none"})
        yield 3, name, lambda channel, name=name: channel.queue_declare(name, arguments={"x-max-length": -1})
    for name in ("", *(exchange.name for exchange in topology.exchanges)):
        yield 2, name, lambda channel, name=name: channel.basic_publish(b"", exchange=name, properties=somebody)
        for key in (key.replace("ME", me) for key in KEYS.get(name, [""]) if name):
            binding = f"{name} {key}".strip()
            yield 1, binding, lambda channel, name=name, key=key: channel.queue_bind(own, name, key)


@pytest.mark.versions
@pytest.mark.parametrize("row", ALLOWED, ids=lambda row: "-".join((row.role, *row.tiers, *row.services)))
async def test_role_has_exactly_the_expected_permissions(services: Services, row: Allowed):
    assert {each.role for each in ALLOWED} == set(ACCESS_ROLES) - {"admin", "redis-admin"}
    user = User(f"u{uuid4().hex[:8]}", (row.role,), row.tiers, password="x", services=row.services)
    services.api("POST", "/definitions", user_definitions([user], TIERS, services.vhost))
    columns = (row.reads, row.binds, row.publishes, row.declares)
    said = [[name.replace("ME", user.name) for name in column] for column in columns]
    said[0] += said[3]  # A role may read any queue that it may create.
    said[2].append("canary.fanout")  # Every user may publish to this exchange.
    tried: list[tuple[int, str]] = []
    allowed: set[tuple[int, str]] = set()
    connection = await aiormq.connect(services.as_user(user.name, user.password).amqp_url)

    async def probe(column: int, name: str, use: Use) -> None:
        if await is_allowed(connection, use):
            allowed.add((column, name))

    try:
        async with anyio.create_task_group() as tasks:
            for column, name, use in uses(user.name, next(iter(said[3]), "mine").replace("*", "none")):
                tried.append((column, name))
                tasks.start_soon(probe, column, name, use)
    finally:
        await connection.close()
        services.api("DELETE", f"/users/{user.name}")
    assert allowed == {(at, name) for at, name in tried if any(fnmatchcase(name, each) for each in said[at])}


@pytest.mark.versions
async def test_role_cannot_use_management_api(walled: Walled):
    url = f"http://{walled.services.management_url.rpartition('@')[2]}/api"
    async with httpx2.AsyncClient(trust_env=False) as http:
        for job, user in walled.users.items():
            answer = await http.get(f"{url}/overview", auth=(user.name, user.password))
            may_read = job in ("sentinel", "sink", "reaper", "operator", "boss")
            assert answer.status_code == (200 if may_read else 401), job
            answer = await http.get(f"{url}/users", auth=(user.name, user.password))
            assert answer.status_code == (200 if job == "boss" else 401), job
