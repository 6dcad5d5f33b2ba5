"""Random sequences of store operations and Redis commands must have the same effect on Redis and the embedded store.

For a longer search with new examples, set `FOGACTORS_TEST_EXAMPLES=500` and pass `--timeout 0`.
"""

from __future__ import annotations

import asyncio
import inspect
import os
import sys
from contextlib import closing, suppress
from datetime import UTC, datetime, timedelta
from functools import partial
from operator import attrgetter

import pytest
from hypothesis import HealthCheck, Phase, given, settings
from hypothesis import strategies as st
from msgspec import Raw

from fogactors.embedded.store import keyspace
from fogactors.embedded.store.commands import COMMANDS
from fogactors.errors import LeaseLost, StoreUnavailable, TaskResultError
from fogactors.features.actors.export import copy_actor
from fogactors.features.actors.inspection import ActorInspection
from fogactors.features.actors.store import ActorStore, Batch, BatchItem, HostStep, Replies, TurnReport, reply_channel
from fogactors.features.deadletters.store import DeadLetterEntry, DeadLetterIndex, DeadLetterUsage
from fogactors.features.flows.model import END, FlowHead, FlowNode, ResumedStep, WindowTurn
from fogactors.features.flows.store import FlowStore, take_follow_up
from fogactors.features.limits.backlogs import count_waiting, has_overdue_tasks, limit_backlogs
from fogactors.features.limits.overrides import OverrideStore
from fogactors.features.limits.store import CLAIMS, DISMISSED, READY, Entry, Release, Request, Rule
from fogactors.features.limits.unique_store import UniqueStore
from fogactors.features.limits.waiting import WaitingStore
from fogactors.features.schedules.store import ScheduleStore
from fogactors.features.steps.store import StepStore
from fogactors.features.streams.store import StreamStore
from fogactors.payloads.index import Holder, PayloadIndex, Shortage, StoredCopy
from fogactors.payloads.references import Reference
from fogactors.store import CLUSTER_MEMBERS, AttemptStart, Lease, Store
from fogactors.store.budget import Backpressure
from fogactors.store.client import FeatureStore
from fogactors.store.damage import DamageReport
from fogactors.store.idempotency import SHARD_PREFIX, compact_location
from fogactors.store.loss import DataLoss, marked_flow_id
from fogactors.store.pending import PENDING_TTL_S, Horizon, PendingStore
from fogactors.store.scripts import LuaScript
from fogactors.store.sites import Enrollment
from fogactors.store.statuses import StatusUpdate
from fogactors.store.transport import Operations
from fogactors.wire.codec import encode
from fogactors.wire.messages import DeadLetterUpdate, TaskMessage, TaskResult
from fogactors.wire.monitoring import Heartbeat, SiteReport
from fogactors.wire.releases import ReleaseManifest, ReleaseOrder
from tests.features.schedules.test_store import stored
from tests.store.mirror import Mirror

pytestmark = pytest.mark.services

EXAMPLES = int(os.environ.get("FOGACTORS_TEST_EXAMPLES", "0"))
# Shrinking would exceed the test timeout, and a failure already names the first request that differs.
search = settings(
    phases=[Phase.generate],
    max_examples=EXAMPLES or 25,
    derandomize=not EXAMPLES,
    suppress_health_check=list(HealthCheck),
)


@pytest.fixture
def mirror(server, monkeypatch):
    with closing(Mirror(server.url)) as mirror:
        monkeypatch.setattr(keyspace, "unix_time", mirror.time)
        yield mirror


def one(*values):
    return st.sampled_from(values)


def sequences(steps):
    return st.lists(st.one_of(steps), min_size=40, max_size=60)


# -- Store operations. There are few distinct names, so that operations interact.


def call(method: str, *args, **kwargs):
    return method, st.tuples(st.just(method), st.tuples(*args), st.fixed_dictionaries(kwargs))


AT = datetime(2026, 1, 1, tzinfo=UTC)
FLOW = "a-1.flow"
CHAIN = [FlowNode(number=1, name="é"), FlowNode(number=2, after=1, slot=END, task=Raw(b'{"text":"\\"\\n"}'))]
GATHER = [
    FlowNode(number=1, queue="q", slot="-1:0", error_slot="-1:0"),
    FlowNode(number=2, queue="q", slot="-1:1"),
    FlowNode(number=-1, members=2, returns_errors=True),
    FlowNode(number=3, queue="r", after=-1, slot=END),
]
GUARDED = [
    FlowNode(number=-1, handles="flow"),
    FlowNode(number=1, handler=-1, skip_slot=END),
    FlowNode(number=-2, after=1),
    FlowNode(number=2, handler=-1, after=-2, slot=END),
]
TAKE_STEPS = [(0, take_follow_up(FLOW, 2, 60, lambda _: None))]
RETURNED = [FlowNode(number=3, parent=1, after=-3, slot="1:0")]

name, task, flow = one("a", "é b"), one("a-1", "é-2"), one(FLOW)
small, count, seconds = one(0, 1, 2), one(10, 1, 2), one(60, 2, 0.5)
date = small.map(lambda days: AT + timedelta(days=days, microseconds=1))
value = one(b"1", b'{"a":[null,1.5,"\\u00e9"]}', b"9" * 400, b"1e999", b"[" * 600 + b"]" * 600).map(Raw)


generator = st.builds(TaskMessage, id=task, name=one("n"), created=one(AT), generation=one(0, 1))


def results(ids, *states):
    return st.builds(
        TaskResult,
        task_id=ids,
        name=one("n"),
        state=one(*states),
        generation=one(0, 1),
        value=value,
        finished=one(AT),
        submission=one(None, "m"),
    )


result = results(task, "succeeded", "failed")
payload, copy_token = one("a" * 32, "b" * 32), one("0" * 8, "1" * 8)
reference = st.builds(Reference, one("bytes"), payload, one(0, 300_000, 2_000_000))
stored_copy = st.builds(StoredCopy, one("memory"), st.tuples(payload, copy_token).map("-".join))
payload_holder = st.builds(
    Holder, task | one("result a-1"), one("task", "result", "dead"), one((), ("fog:result:a-1",))
)
shortage = one(None, Shortage(800_000, "task"), Shortage(2_000_000, "result"))
step = one(*(f"{FLOW}.{number}" for number in (1, 2, 3)))
start = st.builds(AttemptStart, task, one(0, 1), one(1, 2), one("", "m"), one(0, 1), name)
lease = st.builds(Lease, one("lease"), name, one(1, 2), seconds)
limit_rule = st.builds(Rule, small, one(0.0, 0.1, 3.0), one(0, 0, 1), one(0.0, 0.0, 3.0), one(0.0), st.booleans())
limit_key = one("s t a", "s t b")
limited = st.builds(
    Entry,
    id=task,
    name=one("t"),
    digest=one("d"),
    key=limit_key,
    rule=limit_rule,
    queue=one("q", "r"),
    level=one(0, 1, 2),
    expires_s=one(None, 1.0),
    has_payloads=st.booleans(),
)
permit = st.builds("{}\nx.1 0 d {}".format, limit_key, task)
limit_request = st.builds(
    Request,
    service=one("s"),
    holder=one("x", "y"),
    number=one(1, 2),
    received=one(0, 1, 2),
    lease_s=seconds,
    releases=st.lists(st.builds(Release, permit, *[st.booleans()] * 4), max_size=2),
    entries=st.lists(limited, max_size=3),
    dismissals=st.lists(task, max_size=1),
    queues=one(["q", "r"], ["r"]),
    slots=st.fixed_dictionaries({"q": small, "r": small}),
    due=one([], [CLAIMS, f"{READY}q", f"{READY}r", f"{DISMISSED}q"]),
)
release_order = st.builds(
    ReleaseOrder, id=one("0" * 16), release=name, previous=name, created=one(AT), timeout_s=one(1)
)
heartbeat = st.builds(Heartbeat, node=name, role=one("role"), at=date)
dead_letter = st.builds(
    DeadLetterEntry,
    id=task,
    offset=small,
    reason=one("failed"),
    generation=small,
    revision=small,
    first=date,
    last=date,
)
update = st.builds(DeadLetterUpdate, id=task, generation=small, state=one("replayed", "purged"), at=date, by=name)
status = st.builds(StatusUpdate, task, one(9, 10, 2**52), one(b"", b"1", b"2"), st.booleans())
schedule_id = one("s/a", "s/b", "t/a")
wake_time = seconds.map(lambda at: stored("", "", at).wake.timestamp())
marked_flow = one(-1, 0, 2, 500).map(lambda after_s: marked_flow_id("a-1", (Mirror.START_S + after_s) * 10**6))
head = one(FlowHead(id=FLOW, name="flow", created=AT, correlation_id="c"))
sequence = small.map(lambda number: Mirror.START_S * 10**6 + number)
copy = small.map(lambda hops: encode(TaskMessage(id=f"{FLOW}.1", name="n", created=AT, hops=hops)))
address = one("s/A/a", "s/A/é b", "s/B/a")
item = st.builds(BatchItem, address, one("{}", '"é"'), one("", "once"), one("", "a", "b"))
batch = st.builds(Batch, name, one(1, 2, 3), one(0, 0, 1, 2), st.lists(item, min_size=1, max_size=2))
report = st.builds(
    TurnReport,
    address,
    done=small,
    record=one("", "[1,{}]", "-"),
    growth=small,
    tells=st.lists(st.tuples(address, one("{}")), max_size=1),
    timers=st.lists(st.tuples(one("s/A/a\ntick\n1"), one(-1, 0, 2**50), st.booleans()), max_size=1),
    first=one("", "{}"),
    replies=st.lists(st.tuples(one("once"), one("{}")), max_size=1),
    problem=one("", "{}", '{"waited_s":1}', "-"),
    is_released=st.booleans(),
    pause_ms=one(0, 1000),
)
actor_step = st.builds(
    HostStep,
    one("s"),
    one("v", "w"),
    one(0, 0, 1, 2),
    one(1, 2),
    st.lists(report, max_size=2),
    one(["s/A", "s/B"], ["s/B"]),
    small,
    small,
    small,
    one([], [1, 0]),
    st.booleans(),
    one(None, None, 0),
    one([], [], ["v"]),
    st.lists(address, max_size=1),
    one("", "[]"),
    st.lists(address, max_size=2),
)

horizon = one(0, 2**42)

FAULTS = [
    call("transport.advance", one(0.125, 1, 3, 35, 200)),
    call("transport.set_full", one(False, False, False, True)),
    call("transport.set_memory", one(2 << 20, 2 << 20, 5000, 100)),
]
FEATURES = [
    [
        call("record", result, ttl_s=seconds, can_wait=st.booleans()),
        call("holds.hold", name, st.lists(task, max_size=2), seconds | one(PENDING_TTL_S)),
        call("holds.release", name, seconds),
        call("holds.reclaim", one(""), horizon, seconds),
        call("budget.usage"),
        call("budget.trim"),
        call("record_new", st.lists(result, max_size=3), registered=st.lists(result, max_size=1), ttl_s=seconds),
        call("result", task),
        call("results", st.lists(task, min_size=1, max_size=2)),
        call("delete_result", task),
        call("finished", st.lists(task, max_size=2)),
        call("expired", st.lists(task, max_size=2), one(0, 1)),
        call("cancel", results(task, "cancelled"), ttl_s=seconds, keep_s=seconds),
        call("cancelled"),
        call("reuse_id", task),
        call("has_cancelled", st.lists(st.tuples(task, small), max_size=3)),
        call("restore_cancelled", st.dictionaries(task, small)),
        call("start_attempt", start, ttl_s=seconds),
        call("start_attempts", st.lists(start, max_size=3), ttl_s=seconds, unless_finished=st.booleans()),
        call("claim_attempt", start, ttl_s=seconds, limit_s=seconds),
        call("count_starts", start),
        call("release_start", start),
    ],
    *(
        [
            call("flows.add", head, one(nodes, nodes[:1], nodes[1:]), seconds),
            call("flows.add_and_take", head, one(nodes, nodes[:1], nodes[1:]), seconds, count, seconds),
            call("flows.take", flow, count, seconds),
            call("flows.take", flow, count, seconds, one(WindowTurn(FLOW, "q", 1))),
            call("flows.release", one("q"), sequence, count, seconds, count),
            call("flows.defer", flow, one(1, 2), copy, seconds, small),
            call("flows.confirm", flow, one([1], [2, 3], [])),
            call("flows.close", one("other.flow", "another.flow", FLOW), seconds),
            call("flows.due", count, small),
            call("flows.unclosed"),
            call("flows.largest", count),
            call("flows.reopen", flow, name),
            call("flows.state", flow),
            call("flows.results", flow, one(-1, 0, 1), small),
            call("flows.steps", flow, one(1, 2)),
            call("flows.messages", flow),
            call("record", results(step, "succeeded", "failed")),
            call("record_new", st.lists(results(step, "succeeded"), max_size=2), follow_ups=one([], TAKE_STEPS)),
            call("cancel", results(step | flow, "cancelled")),
        ]
        for nodes in (CHAIN, GATHER)
    ),
    [
        call("flows.add", head, one(GUARDED), seconds),
        call("flows.take", flow, count, seconds),
        call("flows.confirm_handlers", flow, one(["1.0"], ["1.1"])),
        call("flows.reserve", flow, one(1), one(0, 1), one("x", "y"), one(RETURNED)),
        call("flows.stage", flow, one(1), one(0, 1), one("x", "y"), one(RETURNED), is_last=st.booleans()),
        call("flows.close", flow, seconds, one(0, 1), seconds),
        call("flows.close", flow, seconds, one(0, 1)),
        call("flows.release_failed", flow, horizon | st.none()),
        call("flows.reclaim", horizon),
        call("flows.resume", flow, one(0, 1), one(1, 2)),
        call("flows.edit", flow, one(1, 2), one(0, 1), copy),
        call("flows.resumed"),
        call("flows.forget_resumed", one(ResumedStep(f"{FLOW}.1", 0, 0))),
        call("flows.generation", flow, small),
        call("flows.results", flow, one(-2, 1), one(0)),
        call("flows.steps", flow, one(1)),
        call("record", results(step, "failed", "succeeded")),
    ],
    [
        call("claim", name, task, ttl_s=seconds | one(3600)),
        call("confirm", name, task, ttl_s=seconds | one(3600)),
        call("has_claim", name),
        call("transport.execute", one("HSET"), one("fog:budget:usage"), one("idempotency_keys"), one(200_000)),
        call("sweep_keys", one(int(compact_location("a")[0].removeprefix(SHARD_PREFIX)))),
        call("claim_many", st.lists(st.tuples(name, task, seconds), min_size=1, max_size=3)),
        call("claim_many", st.tuples(st.tuples(name, task, seconds | one(3600))), st.tuples(name)),
        call("confirm_many", st.lists(st.tuples(name, task, seconds), min_size=1, max_size=3)),
        call("reject_claims", st.lists(st.tuples(name, task, seconds), min_size=1, max_size=3)),
        call("steps.put", task, name, one("1", '"é"'), seconds),
        call("steps.get", task, name),
        call("steps.load", task),
        call("steps.outline", task),
        call("steps.children", task),
        call("holds.hold", task, st.lists(task, min_size=1, max_size=2), one(PENDING_TTL_S)),
        call("steps.signal", task, name, one("1", "2")),
        call("steps.expire", task, seconds | one(0)),
        call("steps.renew", task, seconds | one(PENDING_TTL_S)),
        call("steps.reclaim", horizon, seconds),
        call("notify", name, name),
        call("check_writable"),
        call("read_clock"),
    ],
    [
        call(
            "streams.append",
            generator,
            name,
            small,
            st.lists(one(b"1", '"é"'.encode()), max_size=3),
            size=one(100, 9000),
            may_claim=one(False, True),
            completion=one(None, None, "succeeded"),
            result_ttl_s=seconds,
        ),
        call("streams.read", task, name, small),
        call("streams.close", generator, seconds),
        call("record", results(task, "failed")),
    ],
    [
        call("unique.claim", name, task, seconds, seconds | one(0), holder=task | one(""), now=one(0, 2)),
        call("unique.confirm", name, task, seconds, one(0, 1.5)),
        call("unique.renew", name, task, one(0, 1), seconds, seconds | one(0), may_acquire=st.booleans()),
        call("unique.release", name, task),
        call("unique.is_locked", name),
        call("unique.claim", name, task, one(PENDING_TTL_S), seconds),
        call("unique.reclaim", horizon),
        call("pending.now_ms"),
        call("pending.keys", one("fog:unique:task:*")),
        call("pending.reclaim_cancellations", horizon),
        call("record", result, ttl_s=seconds),
        call("cancel", results(task, "cancelled")),
    ],
    [
        call("acquire", one("lease"), name, seconds),
        call("renew", lease),
        call("release", lease),
        call("holder", one("lease")),
        call("join", one(CLUSTER_MEMBERS), name),
        call("leave", one(CLUSTER_MEMBERS), name),
        call("members", one(CLUSTER_MEMBERS)),
        call("expire_members", lease, small),
        call("writer.broker_heartbeat", name, seconds),
        call("writer.write", heartbeat, seconds),
        call("writer.withdraw", heartbeat),
        call("heartbeats"),
        call("writer.record_node", heartbeat, seconds),
        call("writer.withdraw_node", heartbeat),
        call("process_records"),
        call("nodes.read", st.lists(heartbeat, max_size=2)),
        call("nodes.forget", st.lists(name, max_size=2)),
    ],
    [
        call("sites.write", st.builds(Enrollment, name=name, key=name), if_absent=st.booleans()),
        call("sites.remove", name),
        call("sites.read"),
        call("sites.names"),
        call("sites.write_orders", st.dictionaries(name, release_order, min_size=1)),
        call("sites.orders"),
        call("sites.write_release", st.builds(ReleaseManifest, id=name, files=one(()))),
        call("sites.release", name),
        call("write_heartbeat", heartbeat, seconds | one(0)),
        call("heartbeats"),
        call("nodes.write_report", name, st.builds(SiteReport, version=name)),
        call("nodes.reports", st.lists(name, max_size=2)),
    ],
    [
        call("quarantine.vouch", name, st.lists(st.tuples(one("queue"), name), max_size=2), seconds),
        call("quarantine.withdraw_and_read", name, one("queue"), st.lists(name, max_size=2)),
    ],
    [
        call("loss.check"),
        call("damage.scrub"),
        call("damage.report", st.builds(DamageReport, name, date, name), st.lists(name, max_size=2)),
        call("damage.read"),
        call("damage.acknowledge"),
        call("loss.mark"),
        call("loss.recorded"),
        call("loss.most_recent"),
        call("loss.acknowledge", st.builds(DataLoss, date, st.none(), date)),
        call("loss.erased", marked_flow, has_step=one(False, True)),
        call("loss.keep_survivor", marked_flow),
        call("loss.adopt_flows"),
        call("loss.continuity"),
        call("loss.change_continuity", one(0, 1, 2, 3), one(1, 2, 3)),
        call("transport.execute", one("DEL"), one("fog:loss:marks", "fog:loss:events")),
        call("transport.execute", one("SET"), one("fog:loss:restored", "fog:loss:gaps"), one(Mirror.START_S, "x")),
    ],
    [
        call("actors.post", batch, one((), ("w.1",))),
        call("actors.post_queued", one("s"), batch, is_ordered=st.booleans()),
        call("actors.step", actor_step, one((), (Replies(reply_channel("x"), "w.1", 5000, "[]"),))),
        call("actors.replies", one("x"), one((), ("w.1",))),
        call("actors.kept_replies", one(["once"])),
        call("actors.problem", address),
    ],
    [
        call("copy_actor", address, one(b"", b"[1,{}]"), one([], [("s/A/a\ntick\n1", "5")]), one([], [b"{}"])),
        call("actors.step", actor_step),
        call("transport.execute", one("HSET"), one("fog:actor:problems:s"), address, one("{}", '{"waited_s":1}')),
        call("transport.execute", one("ZADD"), one("fog:actor:wakeups:s"), one(2**50), one("paused s/A/a")),
        call("actor_inspection.summary", small),
        call("actors.keys", one("s/A")),
        call("actors.record", address, one(None, 1.0)),
        call("actor_inspection.ready", one("s/A")),
        call("actor_inspection.slowest", one("s/A")),
        call("actor_inspection.remove", address, deletes=st.booleans()),
        call("actor_inspection.unlist", one("s/A")),
        call("actor_inspection.remove_service", one("s")),
        call("actor_inspection.unclaimed", one("s/A")),
        call("actor_inspection.is_overdue", one("s"), one(1.0)),
        call("actor_inspection.read", address, count),
        call("actor_inspection.resume", address, one(b"{}"), one(b'{"skip":true}')),
    ],
    [call("statuses.update", st.lists(status, max_size=3), seconds), call("statuses.get", task)],
    [call("statuses.schedule", task, one(AT, AT + timedelta(days=1)), seconds), call("statuses.due", task)],
    [
        call("limits.exchange", limit_request, one([b"{}"] * 3)),
        call("limits.renew", st.lists(permit, max_size=2), seconds),
        call("limits.pace", limit_key),
        call("limits.announce", one("s"), name, one(0, 100), st.fixed_dictionaries({"s t": limit_rule}), one(0, 30)),
        call("limits.review_backups", one("s"), st.tuples(limited), one(["unknown"]), one([b""], [b"{}"])),
        call("limits.end_sweep", one("s"), seconds, seconds),
        call("limits.names", one("s")),
        call("limits.remove_service", one("s"), one(["q"])),
        call("overrides.set", one("s"), one("t"), one(None, "a"), at_once=one(1, 2), weight=one(None, 3)),
        call("overrides.remove", one("s"), one("t"), one(None, "a")),
        call("overrides.list"),
        call("overrides.cancel_key", one("s"), one("user"), one("a")),
        call("limits.entry", task),
        call("limits.entries"),
        call("limits.bodies", st.lists(task, min_size=1, max_size=2)),
        call("limits.lines", one((), ("s t",))),
        call("limits.count", limit_key),
        call("limits.unfinished", st.lists(task, max_size=2)),
        call("limits.load", task),
        call("limits.withdraw", task, one("q")),
        call("limits.requeue", permit, may_have_run=st.booleans()),
        call("limits.finish", permit),
        call("backlogs"),
        call("has_overdue_tasks", seconds),
        call("count_waiting", one(["q"], ["other"])),
    ],
    [
        call("dlq.apply", one(None, 1), st.lists(dead_letter | update, max_size=3), one(1)),
        call("dlq.position"),
        call("dlq.checksum", small),
        call("dlq.mark", update),
        call("dlq.get", task),
        call("dlq.last_update", task),
        call("dlq.scan", count),
        call("dlq.sweep", date),
        call("dlq.highest_offset"),
        call("dlq.erase", st.dictionaries(task, small, max_size=2)),
        call("dlq.relocate", st.lists(dead_letter, min_size=1, max_size=2)),
        call("dlq.rewind"),
        call("dlq.save_usage", st.builds(DeadLetterUsage, small, small)),
        call("dlq.usage"),
    ],
    [
        call("payloads.start", reference, payload_holder, seconds, copy_token, has_url=one(False, False, True)),
        call("payloads.write_part", stored_copy.map(attrgetter("name")), small, one(b"\x00\xff")),
        call("payloads.read_part", stored_copy.map(attrgetter("name")), small),
        call("payloads.mark", stored_copy, is_complete=one(True, True, False)),
        call("payloads.hold", payload_holder, seconds, st.lists(payload, max_size=2), is_forced=one(False, True)),
        call("payloads.release", task),
        call("payloads.finish", task),
        call("payloads.find", payload),
        call("payloads.adopt", one("url"), st.lists(stored_copy.map(attrgetter("name")), max_size=2), seconds),
        call("payloads.sweep", shortage, one(None, Horizon()), idle_s=seconds, review_s=seconds, dead_s=seconds),
        call("payloads.request_space", one(Shortage(1, "disk"))),
        call("payloads.mark_outbox", one("shop"), one("uploaded", "swept"), one(1000, 5000)),
        call("payloads.unswept_outboxes", one(1000, 9000)),
        call("payloads.report", one("", "é")),
        call("payloads.has_folder"),
        call("payloads.readers", one("shop", "*")),
        call("payloads.set_readers", one("shop", "*"), st.sets(one("none", "s3://bucket/é"))),
        call("record", result),
        call("dlq.mark", update),
    ],
    [
        call("schedules.swap", schedule_id, one("", "a"), st.builds(stored, schedule_id, name, seconds) | st.none()),
        call("schedules.get", schedule_id),
        call("schedules.get_many", st.lists(schedule_id, max_size=2)),
        call("schedules.claim", one("s"), st.lists(schedule_id, max_size=2), wake_time, count),
        call("schedules.upcoming", one("s"), wake_time, count),
        call("schedules.ids", one("", "s/a"), count),
        call("schedules.failing", count),
        call("schedules.revisions", one("s", "t"), count),
        call("schedules.keep_thread", task, name, one(1.0, 30.0)),
        call("schedules.remove_thread", task, name),
        call("schedules.has_thread", task),
        call("history.append", one(b"", b"\x00\xff", b"x" * 300)),
        call("history.search", one("x", "y")),
        call("history.limit", seconds, one(10_000, 700, 0)),
        call("history.read", one(0, Mirror.START_S * 10**6)),
    ],
]


def add_features(store: Store) -> None:
    """Make every store operation reachable from the client by the name that its strategy uses."""
    store.flows = FlowStore(store)
    store.limits = WaitingStore(store)
    store.overrides = OverrideStore(store)
    store.unique = UniqueStore(store)
    store.pending = PendingStore(store.transport)
    store.steps = StepStore(store)
    store.streams = StreamStore(store)
    store.payloads = PayloadIndex(store)
    store.schedules = ScheduleStore(store)
    store.dlq = DeadLetterIndex(store)
    store.actors = ActorStore(store)
    store.actor_inspection = ActorInspection(store)
    store.has_overdue_tasks = partial(has_overdue_tasks, store)
    store.count_waiting = partial(count_waiting, store)
    store.backlogs, store.copy_actor = partial(limit_backlogs, store), partial(copy_actor, store.transport)
    store.writer = store.heartbeat_writer()


async def perform(store: Store, calls) -> None:
    add_features(store)
    for method, args, kwargs in calls:
        with suppress(Backpressure, LeaseLost, TaskResultError, StoreUnavailable):
            returned = attrgetter(method)(store)(*args, **kwargs)
            if inspect.isasyncgen(returned):
                _ = [each async for each in returned]
            elif inspect.isawaitable(returned):
                await returned


@pytest.fixture(scope="module")
def succeeded() -> dict[int, set[bytes]]:
    """The commands and scripts that have succeeded so far, keyed by the index of their feature."""
    return {}


def compare_features(mirror: Mirror, features) -> None:
    for feature in features:

        @search
        @given(sequences([strategy for _, strategy in feature + FAULTS]))
        def compare(calls):
            with mirror.comparing():
                asyncio.run(perform(Store(mirror), calls))

        compare()


@pytest.mark.parametrize("index", range(len(FEATURES)), ids=lambda index: f"{index}-{FEATURES[index][0][0]}")
def test_operations_match_redis(mirror, succeeded, index):
    compare_features(mirror, [FEATURES[index]])
    succeeded[index] = mirror.succeeded


def test_operations_exercise_every_script(mirror, succeeded):
    # Run the features that were deselected or assigned to another worker.
    compare_features(mirror, [feature for index, feature in enumerate(FEATURES) if index not in succeeded])
    exercised = mirror.succeeded.union(*succeeded.values())
    unexercised = [
        f"{path}.{name}"
        for path, module in list(sys.modules.items())
        if path.startswith("fogactors.")
        for name, script in vars(module).items()
        if isinstance(script, LuaScript) and script.sha.encode() not in exercised
    ]
    assert unexercised == []


def test_every_operation_has_hypothesis_strategy(mirror):
    add_features(store := Store(mirror))
    for kind in FeatureStore.__subclasses__():
        assert any(isinstance(part, kind) for part in vars(store).values()), kind
    parts = {"": store} | {f"{name}.": part for name, part in vars(store).items() if isinstance(part, Operations)}
    methods = {
        prefix + name
        for prefix, part in parts.items()
        for name, _ in inspect.getmembers(part, inspect.ismethod)
        if not name.startswith("_")
    }
    covered = {method for feature in FEATURES for method, _ in feature}
    assert methods - covered == {"open", "check", "close", "listen", "subscribe", "heartbeat_writer"}


# -- Commands. In a template, each lowercase word stands for one of the values in `WORDS`.

WORDS = {
    "key": one("k", "k", "k", "other"),
    "text": one("a", "b", "1", "", "é\0"),
    "integer": one("1", "-2", "0", "1.5", "01", str(2**63 - 1), str(2**63)),
    "rank": one("0", "-1", "1", "2", "-2", "-9", "9"),
    "count": one("1", "2", "0", "-1"),
    "ms": one("5000", "1000", "500", "0", "-1"),
    "score": one("1", "2", "0.1", "-3", "inf", "-inf", "1e30", "1798202037371348", "1x"),
    "bound": one("-inf", "+inf", "1", "(1", "2", "(2", "(inf", "(-inf", "x"),
    "lex": one("-", "+", "[a", "(a", "[b", "(b", "(", "x"),
    "condition": one("NX", "XX"),
    "comparison": one("LT", "GT"),
    "id": one("1-0", "1-1", "2", "3-0", "4-0"),
    "pattern": one("*", "k*", "?the[r]"),
}
GENERIC = ["DEL key key", "PEXPIRE key ms", "PERSIST key", "SET other text", "SLEEP"]
TEMPLATES = [
    ["SET key text", "SET key text condition PX ms", "SET key text EX count", "SET key integer KEEPTTL", "GET key",
     "MGET key key", "INCR key", "EXISTS key key", "PTTL key", "TTL key", "UNLINK key", "SADD key text"],
    ["SET key integer PX 5000", "INCR key", "PTTL key"],
    ["HSET key text text text integer", "HSETNX key text text", "HINCRBY key text integer", "HDEL key text text",
     "HGET key text", "HMGET key text text", "HGETALL key", "HEXISTS key text", "HLEN key", "HSCAN key 0 COUNT 100",
     "HKEYS key"],
    ["SADD key text text", "SREM key text text", "SMEMBERS key", "SISMEMBER key text", "SCARD key", "TYPE key",
     "KEYS pattern", "SCAN 0 MATCH pattern COUNT 1000"],
    ["ZADD key score text score text", "ZADD key condition score text", "ZADD key comparison score text",
     "ZADD key condition comparison score text", "ZREM key text", "ZPOPMIN key", "ZPOPMIN key count", "ZCARD key",
     "ZSCORE key text", "ZRANK key text", "ZSCAN key 0 COUNT 100"],
    ["ZADD key 1 text 2 text score text", "ZRANGE key rank rank WITHSCORES", "ZRANGE key bound bound BYSCORE",
     "ZRANGE key bound bound BYSCORE LIMIT count count", "ZCOUNT key bound bound", "ZREMRANGEBYRANK key rank rank",
     "ZREMRANGEBYSCORE key bound bound"],
    ["ZADD key 0 text 0 text", "ZRANGE key lex lex BYLEX", "ZRANGE key lex lex BYLEX LIMIT count count"],
    ["LPUSH key text", "RPUSH key text text", "LPOP key", "LLEN key", "LINDEX key rank", "LRANGE key rank rank",
     "LTRIM key rank rank"],
    ["XADD key id text text", "XLEN key", "XRANGE key id id", "XRANGE key (1-0 + COUNT 1", "XTRIM key MINID id",
     "XTRIM key MAXLEN count"],
]  # fmt: skip


def test_commands_match_redis(mirror):
    for templates in TEMPLATES:
        words = [[WORDS.get(word, st.just(word)) for word in each.split()] for each in templates + GENERIC]

        @search
        @given(sequences([st.tuples(*each) for each in words]))
        def compare(commands):
            with mirror.comparing():
                for command in commands:
                    with suppress(StoreUnavailable):
                        mirror.advance(0.75) if command == ("SLEEP",) else mirror.execute(*command)

        compare()
    assert COMMANDS.keys() - mirror.succeeded == set()
