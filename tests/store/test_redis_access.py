"""Check the permissions of each role in a Redis with our ACL file."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import aclosing
from datetime import UTC, datetime
from secrets import token_hex

import anyio
import anyio.to_thread
import pytest
import redis.asyncio
from msgspec.structs import replace

from fogactors.errors import StoreRejected
from fogactors.features.deadletters.store import DeadLetterEntry, DeadLetterIndex
from fogactors.features.flows.store import FlowStore
from fogactors.features.history.index import TaskFilter
from fogactors.features.history.search import TaskSearch
from fogactors.features.limits.backlogs import count_waiting, limit_backlogs
from fogactors.features.limits.store import CHANNEL, LimitStore, Rule
from fogactors.features.limits.unique_store import UniqueStore
from fogactors.features.schedules.store import ScheduleStore
from fogactors.features.steps.signals import send_signal
from fogactors.features.steps.store import StepStore
from fogactors.payloads.cache import content_id
from fogactors.payloads.index import Holder, PayloadIndex, Shortage
from fogactors.payloads.references import Reference
from fogactors.roles.sentinel.incarnation import incarnation_key
from fogactors.store import CLUSTER_MASTER, CLUSTER_MEMBERS, CLUSTER_STOPPING, AttemptStart, Lease, Store, done_channel
from fogactors.store.budget import FlowBackpressure
from fogactors.store.format import raise_format
from fogactors.store.statuses import StatusUpdate
from fogactors.wire.access import ACCESS_ROLES
from fogactors.wire.messages import DeadLetterUpdate, TaskResult
from fogactors.wire.monitoring import Heartbeat
from tests.features.flows import test_store as flows
from tests.features.limits import holder as limits
from tests.store.far import client
from tests.store.heartbeats import write_beat, write_broker_beat
from tests.store.walled import AclRedis

pytestmark = [pytest.mark.services, pytest.mark.asyncio]

AT = datetime(2026, 1, 1, tzinfo=UTC)
BEAT = Heartbeat(node="n1", role="heartbeat", at=AT)
LETTER = DeadLetterEntry(id="a", offset=0, reason="failed", first=AT, last=AT)
FATE = DeadLetterUpdate(id="a", state="replayed", at=AT)
RESULT = TaskResult(task_id="me-1", name="t", state="succeeded", finished=AT)
CANCELLED = TaskResult(task_id="me-2", name="t", state="cancelled", finished=AT)
NODE = "rabbit@rabbitmq1"
EVENTS = "fog:cluster:events"
INCARNATION = incarnation_key(NODE)

BEATS = {"beat", "check_writable"}
ENDS = {"record", "result", "notify_done", "flow"}
LETTERS = {"position", "mark", "get", "scan"}
REAPS = LETTERS | {"apply", "sweep", "due_flows"}
RUNS = ENDS | {
    *("start_attempt", "release_start", "cancelled", "paused", "put_step", "vouch", "withdraw"),
    *("write_status", "read_status"),
}
SUBMITS = ENDS | {"cancel", "listen_done", "finished", "read_status", "get", "claim", "claim_event", "confirm"}
LOOKS = {"holder", "holder_stopping"}
OPERATES = SUBMITS | LETTERS | LOOKS | {"cancelled", "paused", "pause", "listen_events"}
CLUSTER = LOOKS | {
    *("acquire", "acquire_stopping", "renew", "release", "cluster_join", "cluster_members", "expire_members"),
    *("broker_beat", "incarnation", "incarnation_join", "incarnation_leave", "notify_events"),
}

MAY = {
    "tier-executor": BEATS | RUNS,
    "dlq-reaper": BEATS | ENDS | REAPS,
    "metrics-sink": BEATS | {"position", "scan", "paused", "cancelled"},
    "node-sentinel": BEATS | CLUSTER,
    "heartbeat": BEATS,
    "submitter": SUBMITS,
    "task-submitter": SUBMITS,
    "task-worker": BEATS | RUNS | {"cancel", "listen_done", "finished"},
    "event-publisher": set(),
    "event-subscriber": {"claim_event"},
    "rpc-caller": set(),
    "rpc-server": set(),
    "site-gateway": BEATS | SUBMITS | {"write_status"},
    "operator": BEATS | OPERATES,
    "admin": BEATS | OPERATES | RUNS | REAPS | CLUSTER,
    "redis-admin": BEATS | OPERATES | RUNS | REAPS | CLUSTER,
}
WORKERS, READERS = ("tier-executor", "task-worker"), ("operator", "admin", "redis-admin")
for operation, roles in {
    "beats": ACCESS_ROLES,
    "raise_format": ACCESS_ROLES,
    "history_append": (*WORKERS, *READERS, "dlq-reaper", "submitter", "task-submitter", "site-gateway"),
    "history_limit": ("dlq-reaper", "admin", "redis-admin"),
    "history_read": (*READERS, "metrics-sink"),
    "site_names": (*READERS, "dlq-reaper", "metrics-sink"),
    "transfer_payload": set(ACCESS_ROLES) - {"metrics-sink", "node-sentinel", "heartbeat"},
    "free_payloads": ("dlq-reaper", "admin", "redis-admin"),
    "limit_backlogs": (*READERS, "dlq-reaper", "metrics-sink", "task-worker"),
    "count_waiting": (*READERS, "dlq-reaper", "metrics-sink", "task-submitter", "task-worker"),
    "use_fair_queues": (*WORKERS, *READERS),
    "listen_limits": (*WORKERS, *READERS),
    "read_limited_task": (*WORKERS, *READERS, "submitter", "task-submitter", "site-gateway", "dlq-reaper"),
    # Any role that records a result wakes the task that waits for it, by writing to its steps.
    "put_step": (*READERS, "dlq-reaper", "submitter", "task-submitter", "site-gateway"),
    "signal": (*WORKERS, *READERS, "submitter", "task-submitter", "site-gateway"),
    "expire_steps": (*WORKERS, *READERS, "dlq-reaper"),
    "swap_schedule": (*READERS, "task-submitter", "task-worker"),
}.items():
    MAY |= {role: MAY[role] | {operation} for role in roles}


def operations(store: Store) -> dict[str, Callable[[], Awaitable[object]]]:
    lease = Lease(CLUSTER_MASTER, NODE, 1, 600)

    async def use_fair_queues() -> None:
        holder = limits.Holder(store, token_hex())
        await holder.announce(Rule(at_once=1))
        [task_id] = await holder.claim(entries=[limits.entry(holder.name, key=holder.name)])
        await holder.renew(task_id)
        await holder.finish(task_id)

    async def listen(channel: str) -> None:
        async with store.listen(channel):
            pass

    async def scan() -> None:
        async for _ in DeadLetterIndex(store).scan():
            pass

    async def sweep() -> None:
        # A role that can only read the index would succeed if no dead letter were old enough.
        await store.transport.command("delete", "HDEL", "fog:dlq:letters", "unknown")
        await DeadLetterIndex(store).sweep(AT.replace(year=2027))

    async def flow() -> None:
        await FlowStore(store).add(flows.HEAD, flows.joined(), 60)
        while numbers := await flows.take(store):
            await FlowStore(store).confirm(flows.ID, numbers)
            for number in numbers:
                await store.record(flows.result(number))
        assert await flows.states(store) == ["succeeded"] * 3
        assert await FlowStore(store).state(flows.ID)
        await FlowStore(store).close(flows.ID, 60)

    async def transfer_payload() -> None:
        reference = Reference("bytes", content_id(b"data"), 4)
        copy = await PayloadIndex(store).start(reference, Holder("upload a"), 60, "0" * 8, has_url=False)
        await PayloadIndex(store).write_part(copy.name, 0, b"data")
        await PayloadIndex(store).mark(copy, is_complete=True)
        assert await PayloadIndex(store).hold(Holder("me-1", generation=1), 60, [reference.id])
        assert await PayloadIndex(store).read_part((await PayloadIndex(store).find(reference.id)).name, 0)
        await PayloadIndex(store).release("upload a")
        await PayloadIndex(store).report("an error")
        await PayloadIndex(store).set_readers("shop", {"none"})
        assert await PayloadIndex(store).readers("shop") == {"none"}

    async def free_payloads() -> None:
        await store.record(replace(RESULT, generation=1))
        await PayloadIndex(store).sweep(Shortage(1 << 40, "result"), None, idle_s=0, review_s=60, dead_s=60)
        assert not await PayloadIndex(store).find(content_id(b"data"))

    return {
        "transfer_payload": transfer_payload,
        "flow": flow,
        "due_flows": lambda: FlowStore(store).due(1),
        "paused": lambda: store.members("fog:paused"),
        "site_names": store.sites.names,
        "pause": lambda: store.join("fog:paused", "work.shop"),
        "record": lambda: store.record(RESULT),
        "free_payloads": free_payloads,
        "result": lambda: store.result("me-1"),
        "finished": lambda: store.finished(["me-1", "me-2"]),
        "write_status": lambda: store.statuses.update([StatusUpdate("me-3", 1, it) for it in (b"{}", b"")], 9),
        "read_status": lambda: store.statuses.get("me-3"),
        "cancel": lambda: store.cancel(CANCELLED),
        "cancelled": store.cancelled,
        "release_start": lambda: store.release_start(AttemptStart("me-3", 0, 1, "m", 0, "n:a")),
        "start_attempt": lambda: store.start_attempt(AttemptStart("me-3", 0, 1, "m", 0), ttl_s=60),
        "claim": lambda: store.claim("k", "me-1", ttl_s=60),
        "confirm": lambda: store.confirm("k", "me-1", ttl_s=60),
        "claim_event": lambda: store.claim("@event:k", "me-1", ttl_s=60),
        "notify_done": lambda: store.notify(done_channel("me-1"), "me-1"),
        "listen_done": lambda: listen(done_channel("me-1")),
        "notify_events": lambda: store.notify(EVENTS, "{}"),
        "listen_events": lambda: listen(EVENTS),
        "use_fair_queues": use_fair_queues,
        "read_limited_task": lambda: LimitStore(store).entry("me-1"),
        "limit_backlogs": lambda: limit_backlogs(store),
        "count_waiting": lambda: count_waiting(store, ["work.shop"]),
        "listen_limits": lambda: listen(CHANNEL + "shop"),
        "put_step": lambda: StepStore(store).put("me-1", "charge", "1", 60),
        "signal": lambda: send_signal(store, store.result, token_hex(), "approval", b"true"),
        "expire_steps": lambda: StepStore(store).expire("parent", 60),
        "vouch": lambda: store.quarantine.vouch("n1", [("work.shop", "t")], 60),
        "withdraw": lambda: store.quarantine.withdraw_and_read("n1", "work.shop", ["t"]),
        "history_append": lambda: store.history.append(b"chunk"),
        "history_limit": lambda: store.history.limit(60, 1),
        "history_read": lambda: store.history.read(0),
        "position": DeadLetterIndex(store).position,
        "apply": lambda: DeadLetterIndex(store).apply(None, [LETTER], 0),
        "mark": lambda: DeadLetterIndex(store).mark(FATE),
        "get": lambda: DeadLetterIndex(store).get("a"),
        "scan": scan,
        "swap_schedule": lambda: ScheduleStore(store).swap("shop/report", "", None),
        "sweep": sweep,
        "acquire": lambda: store.acquire(CLUSTER_MASTER, NODE, 600),
        "acquire_stopping": lambda: store.acquire(CLUSTER_STOPPING, NODE, 1),
        "renew": lambda: store.renew(lease),
        "holder": lambda: store.holder(CLUSTER_MASTER),
        "holder_stopping": lambda: store.holder(CLUSTER_STOPPING),
        "cluster_join": lambda: store.join(CLUSTER_MEMBERS, NODE),
        "cluster_members": lambda: store.members(CLUSTER_MEMBERS),
        "incarnation": lambda: store.members(INCARNATION),
        "incarnation_join": lambda: store.join(INCARNATION, "1"),
        "incarnation_leave": lambda: store.leave(INCARNATION, "1"),
        "expire_members": lambda: store.expire_members(lease, 0),
        "release": lambda: store.release(lease),
        "broker_beat": lambda: anyio.to_thread.run_sync(write_broker_beat, store, NODE, 1),
        "check_writable": store.check_writable,
        "beat": lambda: anyio.to_thread.run_sync(write_beat, store, BEAT, 1),
        "beats": store.heartbeats,
        "raise_format": lambda: raise_format(store),
    }


@pytest.mark.parametrize("role", ACCESS_ROLES)
async def test_each_role_has_exactly_the_permissions_that_it_needs(walled: AclRedis, role: str):
    # Redis checks only the commands that a script reaches, so each role starts with the same data.
    async with redis.asyncio.from_url(walled.url) as raw, client(walled.url) as admin:
        await raw.delete("none", *await raw.keys())
        await admin.acquire(CLUSTER_MASTER, NODE, 600)
        await admin.cancel(CANCELLED)
        await StepStore(admin).put("parent", "child", "1", 600)
        await admin.holds.hold("parent", [CANCELLED.task_id], 600)
    async with client(walled.url_of(role)) as store:
        await store.open()
        allowed: set[str] = set()
        for name, call in operations(store).items():
            try:
                await call()
            except StoreRejected:
                continue
            allowed.add(name)
        assert allowed == MAY[role]


@pytest.mark.parametrize("role", ["tier-executor", "dlq-reaper"])
async def test_role_may_choose_the_lead_flow(walled: AclRedis, role: str):
    async with redis.asyncio.from_url(walled.url) as raw, client(walled.url_of(role)) as store:
        await raw.delete("none", *await raw.keys())
        for flow_id in (flows.ID, "b-1.flow"):
            await FlowStore(store).add(replace(flows.HEAD, id=flow_id), flows.joined(), 60)
        large = flows.result(1, value=b"1" * 1000)
        await raw.hset("fog:budget:usage", "flows", str(1 << 50))
        await store.record(large, can_wait=True)
        with pytest.raises(FlowBackpressure):
            await store.record(replace(large, task_id="b-1.flow.1"), can_wait=True)


@pytest.mark.parametrize("role", ["submitter", "task-submitter", "operator", "task-worker"])
async def test_role_may_resume_a_flow_that_the_worker_and_the_reaper_have_handled(walled: AclRedis, role: str):
    async with (
        redis.asyncio.from_url(walled.url) as raw,
        client(walled.url_of(role)) as store,
        client(walled.url_of("task-worker")) as worker,
        client(walled.url_of("dlq-reaper")) as reaper,
    ):
        await raw.delete("none", *await raw.keys())
        await FlowStore(store).add(flows.HEAD, [flows.step(-1, handles="flow"), flows.step(1, slot="0:0")], 60)
        await FlowStore(worker).reserve(flows.ID, 1, 0, "discarded", [flows.step(1)])
        gate = (await FlowStore(worker).reserve(flows.ID, 1, 0, "a", [flows.step(1)])).gate
        returned = flows.step(3, parent=1, after=gate, slot="0:0", handler=-1)
        await FlowStore(worker).stage(flows.ID, 1, 0, "a", [returned], is_last=True)
        await worker.record(flows.result(3, "failed"))
        [run] = (await FlowStore(reaper).take(flows.ID, 1, 60)).handlers
        await FlowStore(reaper).confirm_handlers(flows.ID, [run.name])
        await FlowStore(reaper).close(flows.ID, 60, 0, 60)
        await FlowStore(store).edit(flows.ID, 3, 0, b"{}")
        assert await FlowStore(store).resume(flows.ID) == "resumed"
        [step] = await FlowStore(reaper).resumed()
        await FlowStore(reaper).forget_resumed(step)


async def test_missing_username_or_wrong_password_is_rejected(walled: AclRedis):
    for login in ("", f":{walled.password}@", "default:x@", "operator:wrong@"):
        async with client(f"redis://{login}127.0.0.1:{walled.port}/0") as store:
            with pytest.raises(StoreRejected):
                await store.open()


async def test_redis_admin_may_save_and_list_clients(walled: AclRedis):
    async with redis.asyncio.from_url(walled.url_of("redis-admin")) as raw:
        assert (await raw.info("server"))["redis_version"]
        assert await raw.client_list()
        assert await raw.bgrewriteaof()
        assert await raw.bgsave(schedule=True)


async def test_scripts_cannot_use_the_keys_of_other_roles(walled: AclRedis):
    async with redis.asyncio.from_url(walled.url_of("tier-executor")) as raw:
        for key in ("rabbitmq:cluster:master", "fog:once:k", "fog:dlq:letters", "other"):
            with pytest.raises(redis.exceptions.ResponseError, match=r"ACL failure|can't access"):
                await raw.register_script("return redis.call('GET', ARGV[1])")(args=[key])


@pytest.mark.parametrize("role", ["tier-executor", "task-worker", "dlq-reaper", "submitter"])
async def test_role_that_records_a_failure_releases_the_unique_key(walled: AclRedis, role):
    key, task_id = f"shop task args:{role}", f"{role}-1"
    async with client(walled.url_of("submitter")) as submitter, client(walled.url_of(role)) as recorder:
        await UniqueStore(submitter).claim(key, task_id, 60, 60)
        await UniqueStore(submitter).confirm(key, task_id, 60, 2.0)
        assert (await UniqueStore(submitter).claim(key, "next", 60, 60, holder=task_id, now=1.0)).task_id == task_id
        if role in WORKERS:
            await UniqueStore(recorder).renew(key, task_id, 0, 60, 60, may_acquire=True)
        await recorder.record(replace(RESULT, task_id=task_id, state="failed"))
        assert (await submitter.claim(key, "next", ttl_s=60)).task_id == "next"


@pytest.mark.parametrize("role", ["tier-executor", "task-worker", "dlq-reaper"])
async def test_recording_role_can_mark_submission_as_finished(walled: AclRedis, role):
    start = AttemptStart(f"submission-{role}", 0, 1, "mine", 0, "n:a")
    async with client(walled.url_of("task-worker")) as worker, client(walled.url_of(role)) as recorder:
        await worker.claim_attempt(start, ttl_s=60, limit_s=30)
        await recorder.record(replace(RESULT, task_id=start.task_id, submission="mine"))
        await worker.record(replace(RESULT, task_id=start.task_id, generation=1, submission="other"))
        assert await worker.claim_attempt(replace(start, start="n:b"), ttl_s=60, limit_s=30) == ("finished", 0)


async def test_operator_may_search_the_history_but_a_submitter_may_not(walled: AclRedis):
    async with client(walled.url_of("operator")) as store, aclosing(TaskSearch(store, ())) as search:
        assert await search.find(TaskFilter(name="missing"), AT, 1) == []
    async with client(walled.url_of("task-submitter")) as store, aclosing(TaskSearch(store, ())) as search:
        with pytest.raises(StoreRejected, match="operator"):
            await search.find(TaskFilter(), AT, 1)


async def test_submitter_may_record_and_read_due_times(walled: AclRedis):
    async with client(walled.url_of("task-submitter")) as store:
        await store.statuses.schedule("past", AT, 60)
        await store.statuses.schedule("future", AT.replace(hour=1), 60)
        assert await store.statuses.due("future") == AT.replace(hour=1, minute=1)
