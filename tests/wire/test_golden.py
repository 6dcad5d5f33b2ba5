"""The frozen encoding of every message type. Changing these bytes changes the protocol.

Each message is given as JSON and as hex-encoded MessagePack. The `minimal` variants set only required fields.
"""

from __future__ import annotations

from datetime import UTC, datetime

import msgspec
import pytest
from msgspec import Raw

from fogactors.wire import JSON, MSGPACK, decode, encode
from fogactors.wire.messages import (
    ActorBatch,
    ActorMessage,
    ActorReply,
    CommandOutput,
    Control,
    ControlReply,
    DeadLetter,
    DeadLetterUpdate,
    ErrorInfo,
    EventDelay,
    EventMessage,
    RpcReply,
    RpcRequest,
    TaskMessage,
    TaskResult,
)
from fogactors.wire.monitoring import (
    ActorCounts,
    BatchCounts,
    ClusterChange,
    DeviceUsage,
    Heartbeat,
    Histogram,
    KeyBacklog,
    LimitBacklog,
    Load,
    NodeMetrics,
    NodeState,
    ProcessRecord,
    ProcessTotals,
    QueueTotals,
    ReleaseStatus,
    SiteFailure,
    SiteProblem,
    SiteReport,
    SiteTransfer,
    StoreMemory,
    TaskTotals,
    UplinkReport,
)

AT = datetime(2026, 1, 2, 3, 4, 5, tzinfo=UTC)
LATER = datetime(2026, 1, 2, 3, 4, 6, 250_000, tzinfo=UTC)
TRACE = "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01"

MESSAGES = {
    "task-minimal": TaskMessage(id="a-1", name="files.digest", created=AT),
    "task-full": TaskMessage(
        id="a-1",
        name="files.digest",
        args=Raw(b'{"path":"/x"}'),
        priority="high",
        tier="heavy",
        cpu=0.5,
        memory_mb=512,
        attempt=2,
        max_attempts=5,
        hops=3,
        generation=1,
        crashes=2,
        created=AT,
        not_before=LATER,
        deadline=LATER,
        due=LATER,
        time_limit=1.5,
        idempotency_key="k",
        correlation_id="c",
        causation_id="p",
        traceparent=TRACE,
        origin="tasks.high_priority.heavy",
        reply_to="reply.a",
    ),
    "task-of-a-queue": TaskMessage(
        id="a-1", name="paper", priority="high", level=7, created=AT, origin="work.research.tasks.high"
    ),
    "task-in-a-window": TaskMessage(id="a-1.flow.3", name="scan", created=AT, sequence=7, binary=("pages.*",)),
    "task-of-a-flow": TaskMessage(id="a-1.flow.3", name="total", created=AT, after=-1, parameter="sizes"),
    "result-minimal": TaskResult(task_id="a-1", name="files.digest", state="succeeded", finished=AT),
    "result-duplicate": TaskResult(task_id="b", name="t", state="succeeded", code="duplicate", see="a", finished=AT),
    "result-full": TaskResult(
        task_id="a-1",
        name="files.digest",
        state="failed",
        generation=1,
        value=Raw(b'{"size":3}'),
        error=ErrorInfo(type="ValueError", message="no", traceback="tb"),
        attempts=2,
        worker="edge-1",
        created=AT,
        started=AT,
        finished=LATER,
        correlation_id="c",
        traceparent=TRACE,
    ),
    "event-minimal": EventMessage(event_id="e-1", event_type="shop.order.paid", timestamp=AT, source="shop"),
    "event-full": EventMessage(
        event_id="e-1",
        event_type="shop.order.paid",
        timestamp=LATER,
        source="shop",
        data=Raw(b'{"order":7}'),
        correlation_id="c",
        causation_id="p",
        traceparent=TRACE,
        attempt=2,
    ),
    "dead_letter-minimal": DeadLetter(id="d-1", reason="malformed", body=b"\x00\xff", first=AT, last=AT),
    "dead_letter-full": DeadLetter(
        id="d-1",
        reason="worker_lost",
        body=b"{}",
        content_type="application/msgpack",
        error=ErrorInfo(type="MemoryError"),
        task_id="a-1",
        name="files.digest",
        generation=1,
        revision=2,
        attempts=4,
        worker="edge-1",
        origin="tasks.normal",
        first=AT,
        last=LATER,
        correlation_id="c",
        traceparent=TRACE,
    ),
    "dead_letter_fate-minimal": DeadLetterUpdate(id="d-1", state="purged", at=AT),
    "dead_letter_fate-full": DeadLetterUpdate(
        id="d-1", generation=1, state="replayed", at=LATER, by="edge-1/dlq-reaper", replayed_as=3
    ),
    "uplink": UplinkReport(is_connected=True, messages=1, size=2, limit=3, age_s=4.0, rejected=5, dropped=6, error="e"),
    "process": ProcessRecord(
        node="n", role="r", instance="i", pid=1, writer=2, command_queues=("q",), connected_at=AT, at=LATER, ttl_s=3.0
    ),
    "site": SiteReport(version="1.0", problems=(SiteProblem("c", "s", "i"),)),
    "site_transfer": SiteTransfer(direction="download", name="n", done=1, size=2, task_id="t"),
    "release_status": ReleaseStatus(fogactors="0.4", current="a", previous="b", order="o", stage="failed", error="e"),
    "command_output": CommandOutput(stdout="o", stderr="e", exit_code=1),
    "device_usage": DeviceUsage("gpu", "0", 0.5),
    "batch_counts": BatchCounts(2, 33),
    "site_problem": SiteProblem("c", "s", "i"),
    "site_failure": SiteFailure(id="d-1", name="n", at=AT, error="e", traceback="t"),
    "node-minimal": NodeState(name="north", at=AT),
    "node-full": NodeState(
        name="north",
        at=AT,
        is_lost=True,
        labels=("gpu",),
        cpu_percent=1,
        memory_percent=2,
        round_trip_s=0.5,
        uplink=UplinkReport(overflowed_at=AT),
        ttl_s=90.0,
        writer="w",
    ),
    "beat-minimal": Heartbeat(node="edge-1", role="executor", at=AT),
    "beat-full": Heartbeat(
        node="edge-1",
        role="executor",
        at=LATER,
        lag_s=0.25,
        tier="medium",
        cpu=0.75,
        memory_mb=768,
        cpu_used=0.5,
        memory_used_mb=256,
        running=2,
    ),
    "metrics-minimal": NodeMetrics(node="edge-1", role="executor", at=AT, window_s=5.0),
    "metrics-full": NodeMetrics(
        node="edge-1",
        role="executor",
        at=LATER,
        window_s=5.0,
        cpu_percent=12.5,
        memory_used_mb=100,
        memory_total_mb=1000,
        load1=0.75,
        tiers=[Load(tier="light", cpu=0.5, memory_mb=512)],
    ),
    "metrics-process": NodeMetrics(
        node="edge-1",
        role="dlq-reaper",
        at=AT,
        window_s=5.0,
        process=ProcessTotals(id=7, incarnation="b", seq=1),
    ),
    "process-minimal": ProcessTotals(id=7, incarnation="b", seq=1),
    "process-full": ProcessTotals(
        id=7,
        incarnation="b",
        seq=2,
        resident_mb=60,
        store_unavailable=True,
        stopped=True,
        restarts=1,
        loop_blocks=7,
        runs_missed=8,
        runs_skipped=9,
        duplicates=2,
        dead_letters={"failed": 3},
        cluster={"alarm": 2},
        broker_exits=6,
        queues={"dlq": 4},
        bounds_s=[0.5],
        queue_totals=[
            QueueTotals(tier="light", priority="high", wait=Histogram(counts=[0, 0]), run=Histogram(counts=[0, 0]))
        ],
    ),
    "task_totals": TaskTotals(service="s", name="n", finished={"failed": 1}, retried=2, run=Histogram(counts=[1])),
    "lane-minimal": QueueTotals(tier="light", priority="high", wait=Histogram(counts=[0]), run=Histogram(counts=[0])),
    "lane-full": QueueTotals(
        tier="light",
        priority="low",
        started=1,
        finished={"succeeded": 2},
        retried=3,
        requeued=4,
        crashed=5,
        wait=Histogram(counts=[1], sum_s=0.5),
        run=Histogram(counts=[2], sum_s=1.5),
    ),
    "spread-minimal": Histogram(counts=[0, 1]),
    "spread-full": Histogram(counts=[0, 1], sum_s=2.5),
    "control-minimal": Control(id="o-1", command="ping", at=AT),
    "control-full": Control(
        id="o-1",
        command="cancel",
        at=LATER,
        node="edge-1",
        role="executor",
        task_id="a-1",
        reply_to="reply.o",
    ),
    "control-reply-minimal": ControlReply(id="o-1", command="ping", node="edge-1", role="dlq-reaper", at=AT),
    "control-reply-full": ControlReply(
        id="o-1",
        command="where",
        node="edge-1",
        role="tier-executor-light",
        at=LATER,
        data=Raw(b'"running"'),
        error="no",
    ),
    "cluster-change-minimal": ClusterChange(what="quorum_lost", on=False, node="rabbit@a", seen_by="rabbit@b", at=AT),
    "cluster-change-full": ClusterChange(
        what="alarm", on=True, node="rabbit@a", seen_by="rabbit@b", at=LATER, detail="memory"
    ),
    "rpc_request-minimal": RpcRequest(id="r-1", service="math.rpc", created=AT, timeout_s=30.0, reply_to="reply.r"),
    "rpc_request-full": RpcRequest(
        id="r-1",
        service="math.rpc",
        args=Raw(b'{"a":5,"b":3}'),
        created=LATER,
        timeout_s=0.5,
        reply_to="reply.r",
        correlation_id="c",
        causation_id="p",
        traceparent=TRACE,
    ),
    "actor-minimal": ActorMessage(id="m-1", method="add"),
    "actor-full": ActorMessage(
        id="m-1",
        sent_ms=2,
        address="shop/Cart/ada",
        method="add",
        args=Raw(b'{"item":1}'),
        timeout_s=30.0,
        reply_to="s",
        idempotency_key="k",
        delay_ms=3,
        due_ms=1,
        holder="h",
        correlation_id="c",
        traceparent="t",
        headers={"a": "b"},
    ),
    "actor_reply-minimal": ActorReply(id="m-1"),
    "actor_reply-full": ActorReply(id="m-1", value=Raw(b"8"), error=ErrorInfo(type="ValueError")),
    "actor_batch-minimal": ActorBatch(sender="s", number=1),
    "actor_batch-full": ActorBatch(sender="s", number=2, after=1, messages=Raw(b'[{"id":"m-1","method":"add"}]')),
    "rpc_reply-minimal": RpcReply(id="r-1"),
    "rpc_reply-full": RpcReply(
        id="r-1",
        value=Raw(b'{"result":8}'),
        error=ErrorInfo(type="ValueError", message="no"),
        server="math.rpc",
        correlation_id="c",
        traceparent=TRACE,
    ),
    "error-minimal": ErrorInfo(type="ValueError"),
    "error-full": ErrorInfo(type="ValueError", message="no", traceback="tb"),
    "actor-counts": ActorCounts(stored=4, ready=3, blocked=2, retrying=1, blocked_outboxes=1),
    "event-delay": EventDelay(not_before=AT, wait_s=1.5),
    "key-backlog": KeyBacklog("user=ann", 3, 1, 0.5),
    "limit-backlog": LimitBacklog(service="shop", task="mail", at_once=2, interval_s=0.5, waiting=3, wait_s=1.5),
    "store-memory": StoreMemory(
        used=5, limit=10, pressure=0.5, kinds={"flows": 1}, limits={"flows": 4}, retention_s=31.0, has_backpressure=True
    ),
    "load-minimal": Load(tier="light", cpu=0.5, memory_mb=512),
    "load-full": Load(
        tier="light",
        cpu=0.5,
        memory_mb=512,
        cpu_used=0.25,
        memory_used_mb=64,
        running=1,
        waiting=2,
    ),
}

GOLDEN_JSON = {
    "device_usage": b'{"kind":"gpu","name":"0","reserved":0.5}',
    "batch_counts": b'{"batches":2,"items":33}',
    "task-minimal": b'{"schema":"task/1","id":"a-1","name":"files.digest","created":"2026-01-02T03:04:05Z"}',
    "task-full": (
        b'{"schema":"task/1","id":"a-1","name":"files.digest","args":{"path":"/x"},"priority":"high",'
        b'"tier":"heavy","cpu":0.5,"memory_mb":512,"attempt":2,"max_attempts":5,"hops":3,'
        b'"generation":1,"crashes":2,"created":"2026-01-02T03:04:05Z","not_before":"2026-01-02T03:04:06.250000Z",'
        b'"deadline":"2026-01-02T03:04:06.250000Z","due":"2026-01-02T03:04:06.250000Z",'
        b'"time_limit":1.5,"idempotency_key":"k",'
        b'"correlation_id":"c","causation_id":"p",'
        b'"traceparent":"00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01",'
        b'"origin":"tasks.high_priority.heavy","reply_to":"reply.a"}'
    ),
    "task-of-a-queue": (
        b'{"schema":"task/1","id":"a-1","name":"paper","priority":"high","level":7,"created":"2026-01-02T03:04:05Z",'
        b'"origin":"work.research.tasks.high"}'
    ),
    "task-in-a-window": (
        b'{"schema":"task/1","id":"a-1.flow.3","name":"scan","created":"2026-01-02T03:04:05Z",'
        b'"sequence":7,"binary":["pages.*"]}'
    ),
    "task-of-a-flow": (
        b'{"schema":"task/1","id":"a-1.flow.3","name":"total","created":"2026-01-02T03:04:05Z",'
        b'"after":-1,"parameter":"sizes"}'
    ),
    "result-minimal": (
        b'{"schema":"result/1","task_id":"a-1","name":"files.digest","state":"succeeded",'
        b'"finished":"2026-01-02T03:04:05Z"}'
    ),
    "result-duplicate": (
        b'{"schema":"result/1","task_id":"b","name":"t","state":"succeeded","code":"duplicate","see":"a",'
        b'"finished":"2026-01-02T03:04:05Z"}'
    ),
    "result-full": (
        b'{"schema":"result/1","task_id":"a-1","name":"files.digest","state":"failed","generation":1,'
        b'"value":{"size":3},"error":{"type":"ValueError","message":"no","traceback":"tb"},'
        b'"attempts":2,"worker":"edge-1","created":"2026-01-02T03:04:05Z",'
        b'"started":"2026-01-02T03:04:05Z","finished":"2026-01-02T03:04:06.250000Z",'
        b'"correlation_id":"c",'
        b'"traceparent":"00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01"}'
    ),
    "event-minimal": (
        b'{"schema":"event/1","event_id":"e-1","event_type":"shop.order.paid",'
        b'"timestamp":"2026-01-02T03:04:05Z","source":"shop"}'
    ),
    "event-full": (
        b'{"schema":"event/1","event_id":"e-1","event_type":"shop.order.paid",'
        b'"timestamp":"2026-01-02T03:04:06.250000Z","source":"shop","data":{"order":7},'
        b'"correlation_id":"c","causation_id":"p",'
        b'"traceparent":"00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01","attempt":2}'
    ),
    "dead_letter-minimal": (
        b'{"schema":"dead_letter/1","id":"d-1","reason":"malformed","body":"AP8=",'
        b'"first":"2026-01-02T03:04:05Z","last":"2026-01-02T03:04:05Z"}'
    ),
    "dead_letter-full": (
        b'{"schema":"dead_letter/1","id":"d-1","reason":"worker_lost","body":"e30=",'
        b'"content_type":"application/msgpack","error":{"type":"MemoryError"},"task_id":"a-1",'
        b'"name":"files.digest","generation":1,"revision":2,"attempts":4,"worker":"edge-1",'
        b'"origin":"tasks.normal",'
        b'"first":"2026-01-02T03:04:05Z","last":"2026-01-02T03:04:06.250000Z","correlation_id":"c",'
        b'"traceparent":"00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01"}'
    ),
    "dead_letter_fate-minimal": (
        b'{"schema":"dead_letter_fate/1","id":"d-1","state":"purged","at":"2026-01-02T03:04:05Z"}'
    ),
    "dead_letter_fate-full": (
        b'{"schema":"dead_letter_fate/1","id":"d-1","generation":1,"state":"replayed",'
        b'"at":"2026-01-02T03:04:06.250000Z","by":"edge-1/dlq-reaper","replayed_as":3}'
    ),
    "uplink": (
        b'{"is_connected":true,"messages":1,"size":2,"limit":3,"age_s":4.0,"rejected":5,"dropped":6,"error":"e"}'
    ),
    "process": (
        b'{"schema":"process/1","node":"n","role":"r","instance":"i","pid":1,"writer":2,"command_queues":["q"],'
        b'"connected_at":"2026-01-02T03:04:05Z","at":"2026-01-02T03:04:06.250000Z","ttl_s":3.0}'
    ),
    "site": (b'{"schema":"site/1","version":"1.0","problems":[{"code":"c","summary":"s","impact":"i"}]}'),
    "site_transfer": (b'{"direction":"download","name":"n","done":1,"size":2,"task_id":"t"}'),
    "release_status": (b'{"fogactors":"0.4","current":"a","previous":"b","order":"o","stage":"failed","error":"e"}'),
    "command_output": (b'{"stdout":"o","stderr":"e","exit_code":1}'),
    "site_problem": (b'{"code":"c","summary":"s","impact":"i"}'),
    "site_failure": (b'{"id":"d-1","name":"n","at":"2026-01-02T03:04:05Z","error":"e","traceback":"t"}'),
    "node-minimal": (b'{"schema":"node/1","name":"north","at":"2026-01-02T03:04:05Z"}'),
    "node-full": (
        b'{"schema":"node/1","name":"north","at":"2026-01-02T03:04:05Z","is_lost":true,"labels":["gpu"],"cpu_perce'
        b'nt":1,"memory_percent":2,"round_trip_s":0.5,"uplink":{"overflowed_at":"2026-01-02T03:04:05Z"},"ttl_s":90'
        b'.0,"writer":"w"}'
    ),
    "beat-minimal": b'{"schema":"beat/2","node":"edge-1","role":"executor","at":"2026-01-02T03:04:05Z"}',
    "beat-full": (
        b'{"tier":"medium","cpu":0.75,"memory_mb":768,"cpu_used":0.5,"memory_used_mb":256,"running":2,'
        b'"schema":"beat/2","node":"edge-1","role":"executor","at":"2026-01-02T03:04:06.250000Z","lag_s":0.25}'
    ),
    "metrics-minimal": (
        b'{"schema":"metrics/1","node":"edge-1","role":"executor","at":"2026-01-02T03:04:05Z","window_s":5.0}'
    ),
    "metrics-full": (
        b'{"schema":"metrics/1","node":"edge-1","role":"executor","at":"2026-01-02T03:04:06.250000Z",'
        b'"window_s":5.0,"cpu_percent":12.5,"memory_used_mb":100,"memory_total_mb":1000,"load1":0.75,'
        b'"tiers":[{"tier":"light","cpu":0.5,"memory_mb":512}]}'
    ),
    "metrics-process": (
        b'{"schema":"metrics/1","node":"edge-1","role":"dlq-reaper","at":"2026-01-02T03:04:05Z","window_s"'
        b':5.0,"process":{"id":7,"incarnation":"b","seq":1}}'
    ),
    "process-minimal": (b'{"id":7,"incarnation":"b","seq":1}'),
    "process-full": (
        b'{"id":7,"incarnation":"b","seq":2,"resident_mb":60,"store_away":true,"stopped":true,"restarts":1,"'
        b'loop_blocks":7,"runs_missed":8,"runs_skipped":9,'
        b'"duplicates":2,"dead_letters":{"failed":3},"cluster":{"alarm":2},"broker_exits":6,"'
        b'queues":{"dlq":4},"bounds_s":[0.5],"lanes":[{"tier":"light","priority":"high","wait":{"counts":[0,'
        b'0]},"run":{"counts":[0,0]}}]}'
    ),
    "task_totals": (b'{"service":"s","name":"n","finished":{"failed":1},"retried":2,"run":{"counts":[1]}}'),
    "lane-minimal": (b'{"tier":"light","priority":"high","wait":{"counts":[0]},"run":{"counts":[0]}}'),
    "lane-full": (
        b'{"tier":"light","priority":"low","started":1,"ended":{"succeeded":2},"retried":3,"handed_back":4'
        b',"crashed":5,"wait":{"counts":[1],"sum_s":0.5},"run":{"counts":[2],"sum_s":1.5}}'
    ),
    "spread-minimal": (b'{"counts":[0,1]}'),
    "spread-full": (b'{"counts":[0,1],"sum_s":2.5}'),
    "control-minimal": b'{"schema":"control/1","id":"o-1","command":"ping","at":"2026-01-02T03:04:05Z"}',
    "control-full": (
        b'{"schema":"control/1","id":"o-1","command":"cancel","at":"2026-01-02T03:04:06.250000Z",'
        b'"node":"edge-1","role":"executor","task_id":"a-1","reply_to":"reply.o"}'
    ),
    "control-reply-minimal": (
        b'{"schema":"control_reply/1","id":"o-1","command":"ping","node":"edge-1","role":"dlq-reaper","at"'
        b':"2026-01-02T03:04:05Z"}'
    ),
    "control-reply-full": (
        b'{"schema":"control_reply/1","id":"o-1","command":"where","node":"edge-1","role":"tier-executor-l'
        b'ight","at":"2026-01-02T03:04:06.250000Z","data":"running","error":"no"}'
    ),
    "cluster-change-minimal": (
        b'{"schema":"cluster_change/1","what":"quorum_lost","on":false,"node":"rabbit@a","seen_by":"rabbit@b",'
        b'"at":"2026-01-02T03:04:05Z"}'
    ),
    "cluster-change-full": (
        b'{"schema":"cluster_change/1","what":"alarm","on":true,"node":"rabbit@a","seen_by":"rabbit@b",'
        b'"at":"2026-01-02T03:04:06.250000Z","detail":"memory"}'
    ),
    "rpc_request-minimal": (
        b'{"schema":"rpc_request/1","id":"r-1","service":"math.rpc","created":"2026-01-02T03:04:05Z","timeo'
        b'ut_s":30.0,"reply_to":"reply.r"}'
    ),
    "rpc_request-full": (
        b'{"schema":"rpc_request/1","id":"r-1","service":"math.rpc","args":{"a":5,"b":3},"created":"2026-01'
        b'-02T03:04:06.250000Z","timeout_s":0.5,"reply_to":"reply.r","correlation_id":"c","causation_id":"p'
        b'","traceparent":"00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01"}'
    ),
    "actor-minimal": (b'{"schema":"actor/1","id":"m-1","method":"add"}'),
    "actor-full": (
        b'{"schema":"actor/1","id":"m-1","sent_ms":2,"address":"shop/Cart/ada","method":"add","args":{"item"'
        b':1},"timeout_s":30.0,"reply_to":"s","idempotency_key":"k","delay_ms":3,"due_ms":1,"holder":"h","cor'
        b'relation_id":"c","traceparent":"t","headers":{"a":"b"}}'
    ),
    "actor_reply-minimal": (b'{"schema":"actor_reply/1","id":"m-1"}'),
    "actor_reply-full": (b'{"schema":"actor_reply/1","id":"m-1","value":8,"error":{"type":"ValueError"}}'),
    "actor_batch-minimal": (b'{"schema":"actor_batch/1","sender":"s","number":1}'),
    "actor_batch-full": (
        b'{"schema":"actor_batch/1","sender":"s","number":2,"after":1,"messages":[{"id":"m-1","method":"add"}]}'
    ),
    "rpc_reply-minimal": b'{"schema":"rpc_reply/1","id":"r-1"}',
    "rpc_reply-full": (
        b'{"schema":"rpc_reply/1","id":"r-1","value":{"result":8},"error":{"type":"ValueError","message":"n'
        b'o"},"server":"math.rpc","correlation_id":"c","traceparent":"00-4bf92f3577b34da6a3ce929d0e0e4736-0'
        b'0f067aa0ba902b7-01"}'
    ),
    "error-minimal": b'{"type":"ValueError"}',
    "error-full": b'{"type":"ValueError","message":"no","traceback":"tb"}',
    "actor-counts": b'{"stored":4,"ready":3,"blocked":2,"retrying":1,"blocked_outboxes":1}',
    "event-delay": b'{"not_before":"2026-01-02T03:04:05Z","wait_s":1.5}',
    "key-backlog": (b'{"key":"user=ann","waiting":3,"running":1,"oldest_s":0.5,"wait_s":null,"paused_s":null}'),
    "limit-backlog": (
        b'{"service":"shop","task":"mail","at_once":2,"interval_s":0.5,"waiting":3,"is_partial":false,"wait_s":1.5'
        b',"oldest_s":null,"keep_latest":null,"replaced":0,"queues":{},"keys":[],"is_fair":false'
        b',"debounce_s":null,"paused_s":null,"suspended":{}}'
    ),
    "store-memory": (
        b'{"used":5,"limit":10,"pressure":0.5,"kinds":{"flows":1},"limits":{"flows":4},'
        b'"retention_s":31.0,"has_backpressure":true,"has_unheld_results":false,"has_flow_backpressure":false}'
    ),
    "load-minimal": b'{"tier":"light","cpu":0.5,"memory_mb":512}',
    "load-full": (
        b'{"tier":"light","cpu":0.5,"memory_mb":512,"cpu_used":0.25,"memory_used_mb":64,"running":1,"waiting":2}'
    ),
}

GOLDEN_MSGPACK = {
    "device_usage": "83a46b696e64a3677075a46e616d65a130a87265736572766564cb3fe0000000000000",
    "batch_counts": "82a76261746368657302a56974656d7321",
    "actor-counts": (
        "85a673746f72656404a5726561647903a7626c6f636b656402a87265747279696e6701b0626c6f636b65645f6f7574626f78657301"
    ),
    "task-minimal": (
        "de0004a6736368656d61a67461736b2f31a26964a3612d31a46e616d65ac66696c65732e646967657374a76372656174"
        "6564d6ff695735a5"
    ),
    "task-full": (
        "de0018a6736368656d61a67461736b2f31a26964a3612d31a46e616d65ac66696c65732e646967657374a46172677381"
        "a470617468a22f78a87072696f72697479a468696768a474696572a56865617679a3637075cb3fe0000000000000a96d"
        "656d6f72795f6d62cd0200a7617474656d707402ac6d61785f617474656d70747305a4686f707303aa67656e65726174"
        "696f6e01a76372617368657302a763726561746564d6ff695735a5aa6e6f745f6265666f7265d7ff3b9aca00695735a6"
        "a8646561646c696e65d7ff3b9aca00695735a6a3647565d7ff3b9aca00695735a6aa74696d655f6c696d6974cb3ff800"
        "0000000000af6964656d706f74656e63795f6b6579a16bae636f7272656c6174696f6e5f6964a163ac63617573617469"
        "6f6e5f6964a170ab7472616365706172656e74d93730302d346266393266333537376233346461366133636539323964"
        "30653065343733362d303066303637616130626139303262372d3031a66f726967696eb97461736b732e686967685f70"
        "72696f726974792e6865617679a87265706c795f746fa77265706c792e61"
    ),
    "task-of-a-queue": (
        "de0007a6736368656d61a67461736b2f31a26964a3612d31a46e616d65a57061706572a87072696f72697479a468696768a56c65"
        "76656c07a763726561746564d6ff695735a5a66f726967696eb8776f726b2e72657365617263682e7461736b732e68696768"
    ),
    "task-in-a-window": (
        "de0006a6736368656d61a67461736b2f31a26964aa612d312e666c6f772e33a46e616d65a47363616ea763726561746564d6"
        "ff695735a5a873657175656e636507a662696e61727991a770616765732e2a"
    ),
    "task-of-a-flow": (
        "de0006a6736368656d61a67461736b2f31a26964aa612d312e666c6f772e33a46e616d65a5746f74616ca763726561746564"
        "d6ff695735a5a56166746572ffa9706172616d65746572a573697a6573"
    ),
    "result-minimal": (
        "de0005a6736368656d61a8726573756c742f31a77461736b5f6964a3612d31a46e616d65ac66696c65732e646967657374a5"
        "7374617465a9737563636565646564a866696e6973686564d6ff695735a5"
    ),
    "result-duplicate": (
        "de0007a6736368656d61a8726573756c742f31a77461736b5f6964a162a46e616d65a174a57374617465a973756363656564"
        "6564a4636f6465a96475706c6963617465a3736565a161a866696e6973686564d6ff695735a5"
    ),
    "result-full": (
        "de000ea6736368656d61a8726573756c742f31a77461736b5f6964a3612d31a46e616d65ac66696c65732e646967657374a5"
        "7374617465a66661696c6564aa67656e65726174696f6e01a576616c756581a473697a6503a56572726f7283a4747970"
        "65aa56616c75654572726f72a76d657373616765a26e6fa974726163656261636ba27462a8617474656d70747302a677"
        "6f726b6572a6656467652d31a763726561746564d6ff695735a5a773746172746564d6ff695735a5a866696e69736865"
        "64d7ff3b9aca00695735a6ae636f7272656c6174696f6e5f6964a163ab7472616365706172656e74d93730302d346266"
        "39326633353737623334646136613363653932396430653065343733362d303066303637616130626139303262372d30"
        "31"
    ),
    "event-minimal": (
        "85a6736368656d61a76576656e742f31a86576656e745f6964a3652d31aa6576656e745f74797065af73686f702e6f72"
        "6465722e70616964a974696d657374616d70d6ff695735a5a6736f75726365a473686f70"
    ),
    "event-full": (
        "8aa6736368656d61a76576656e742f31a86576656e745f6964a3652d31aa6576656e745f74797065af73686f702e6f72"
        "6465722e70616964a974696d657374616d70d7ff3b9aca00695735a6a6736f75726365a473686f70a46461746181a56f"
        "7264657207ae636f7272656c6174696f6e5f6964a163ac636175736174696f6e5f6964a170ab7472616365706172656e"
        "74d93730302d34626639326633353737623334646136613363653932396430653065343733362d303066303637616130"
        "626139303262372d3031a7617474656d707402"
    ),
    "dead_letter-minimal": (
        "de0006a6736368656d61ad646561645f6c65747465722f31a26964a3642d31a6726561736f6ea96d616c666f726d6564"
        "a4626f6479c40200ffa56669727374d6ff695735a5a46c617374d6ff695735a5"
    ),
    "dead_letter-full": (
        "de0011a6736368656d61ad646561645f6c65747465722f31a26964a3642d31a6726561736f6eab776f726b65725f6c6f"
        "7374a4626f6479c4027b7dac636f6e74656e745f74797065b36170706c69636174696f6e2f6d73677061636ba5657272"
        "6f7281a474797065ab4d656d6f72794572726f72a77461736b5f6964a3612d31a46e616d65ac66696c65732e64696765"
        "7374aa67656e65726174696f6e01a87265766973696f6e02a8617474656d70747304a6776f726b6572a6656467652d31"
        "a66f726967696eac7461736b732e6e6f726d616ca56669727374d6ff695735a5a46c617374d7ff3b9aca00695735a6ae"
        "636f7272656c6174696f6e5f6964a163ab7472616365706172656e74d93730302d346266393266333537376233346461"
        "36613363653932396430653065343733362d303066303637616130626139303262372d3031"
    ),
    "dead_letter_fate-minimal": (
        "84a6736368656d61b2646561645f6c65747465725f666174652f31a26964a3642d31a57374617465a6707572676564a2"
        "6174d6ff695735a5"
    ),
    "dead_letter_fate-full": (
        "87a6736368656d61b2646561645f6c65747465725f666174652f31a26964a3642d31aa67656e65726174696f6e01a573"
        "74617465a87265706c61796564a26174d7ff3b9aca00695735a6a26279b1656467652d312f646c712d726561706572"
        "ab7265706c617965645f617303"
    ),
    # A struct with more than 15 fields is encoded with a map16 header. Readers accept either header.
    "uplink": (
        "de0008ac69735f636f6e6e6563746564c3a86d6573736167657301a473697a6502a56c696d697403a56167655f73cb401000"
        "0000000000a872656a656374656405a764726f7070656406a56572726f72a165"
    ),
    "process": (
        "8aa6736368656d61a970726f636573732f31a46e6f6465a16ea4726f6c65a172a8696e7374616e6365a169a370696401a677"
        "726974657202ae636f6d6d616e645f71756575657391a171ac636f6e6e65637465645f6174d6ff695735a5a26174d7ff3b9a"
        "ca00695735a6a574746c5f73cb4008000000000000"
    ),
    "site": (
        "83a6736368656d61a6736974652f31a776657273696f6ea3312e30a870726f626c656d739183a4636f6465a163a773756d6d"
        "617279a173a6696d70616374a169"
    ),
    "site_transfer": (
        "85a9646972656374696f6ea8646f776e6c6f6164a46e616d65a16ea4646f6e6501a473697a6502a77461736b5f6964a174"
    ),
    "release_status": (
        "86a9666f676163746f7273a3302e34a763757272656e74a161a870726576696f7573a162a56f72646572a16fa57374616765"
        "a66661696c6564a56572726f72a165"
    ),
    "command_output": ("83a67374646f7574a16fa6737464657272a165a9657869745f636f646501"),
    "site_problem": ("83a4636f6465a163a773756d6d617279a173a6696d70616374a169"),
    "site_failure": ("85a26964a3642d31a46e616d65a16ea26174d6ff695735a5a56572726f72a165a974726163656261636ba174"),
    "node-minimal": ("83a6736368656d61a66e6f64652f31a46e616d65a56e6f727468a26174d6ff695735a5"),
    "node-full": (
        "8ba6736368656d61a66e6f64652f31a46e616d65a56e6f727468a26174d6ff695735a5a769735f6c6f7374c3a66c6162656c7391"
        "a3677075ab6370755f70657263656e7401ae6d656d6f72795f70657263656e7402ac726f756e645f747269705f73cb3fe0000000"
        "000000a675706c696e6bde0001ad6f766572666c6f7765645f6174d6ff695735a5a574746c5f73cb405680000000"
        "0000a67772697465"
        "72a177"
    ),
    "beat-minimal": (
        "de0004a6736368656d61a6626561742f32a46e6f6465a6656467652d31a4726f6c65a86578656375746f72a26174d6ff695735a5"
    ),
    "beat-full": (
        "de000ba474696572a66d656469756da3637075cb3fe8000000000000a96d656d6f72795f6d62cd0300a86370755f75736564"
        "cb3fe0000000000000ae6d656d6f72795f757365645f6d62cd0100a772756e6e696e6702a6736368656d61a6626561742f32"
        "a46e6f6465a6656467652d31a4726f6c65a86578656375746f72a26174d7ff3b9aca00695735a6a56c61675f73cb3fd00000"
        "00000000"
    ),
    "metrics-minimal": (
        "85a6736368656d61a96d6574726963732f31a46e6f6465a6656467652d31a4726f6c65a86578656375746f72a26174d6"
        "ff695735a5a877696e646f775f73cb4014000000000000"
    ),
    "metrics-full": (
        "8aa6736368656d61a96d6574726963732f31a46e6f6465a6656467652d31a4726f6c65a86578656375746f72a26174d7"
        "ff3b9aca00695735a6a877696e646f775f73cb4014000000000000ab6370755f70657263656e74cb4029000000000000"
        "ae6d656d6f72795f757365645f6d6264af6d656d6f72795f746f74616c5f6d62cd03e8a56c6f616431cb3fe800000000"
        "0000a574696572739183a474696572a56c69676874a3637075cb3fe0000000000000a96d656d6f72795f6d62cd0200"
    ),
    "metrics-process": (
        "86a6736368656d61a96d6574726963732f31a46e6f6465a6656467652d31a4726f6c65aa646c712d726561706572a261"
        "74d6ff695735a5a877696e646f775f73cb4014000000000000a770726f63657373de0003a2696407ab696e6361726e61"
        "74696f6ea162a373657101"
    ),
    "process-minimal": "de0003a2696407ab696e6361726e6174696f6ea162a373657101",
    "process-full": (
        "de0011a2696407ab696e6361726e6174696f6ea162a373657102ab7265736964656e745f6d623caa73746f72655f6177"
        "6179c3a773746f70706564c3a8726573746172747301ab6c6f6f705f626c6f636b7307ab72756e735f6d697373656408"
        "ac72756e735f736b697070656409aa6475706c69636174657302ac646561645f6c65747465727381a66661696c656403"
        "a7636c757374657281a5616c61726d02ac62726f6b65725f657869747306a671756575657381a3646c7104a8626f756e"
        "64735f7391cb3fe0000000000000a56c616e65739184a474696572a56c69676874a87072696f72697479a468696768a4"
        "7761697481a6636f756e7473920000a372756e81a6636f756e7473920000"
    ),
    "task_totals": (
        "85a773657276696365a173a46e616d65a16ea866696e697368656481a66661696c656401a77265747269656402a372756e81"
        "a6636f756e74739101"
    ),
    "lane-minimal": (
        "84a474696572a56c69676874a87072696f72697479a468696768a47761697481a6636f756e74739100a372756e81a6636f756e74739100"
    ),
    "lane-full": (
        "89a474696572a56c69676874a87072696f72697479a36c6f77a77374617274656401a5656e64656481a9737563636565"
        "64656402a77265747269656403ab68616e6465645f6261636b04a76372617368656405a47761697482a6636f756e7473"
        "9101a573756d5f73cb3fe0000000000000a372756e82a6636f756e74739102a573756d5f73cb3ff8000000000000"
    ),
    "spread-minimal": ("81a6636f756e7473920001"),
    "spread-full": ("82a6636f756e7473920001a573756d5f73cb4004000000000000"),
    "control-minimal": "84a6736368656d61a9636f6e74726f6c2f31a26964a36f2d31a7636f6d6d616e64a470696e67a26174d6ff695735a5",
    "control-full": (
        "88a6736368656d61a9636f6e74726f6c2f31a26964a36f2d31a7636f6d6d616e64a663616e63656ca26174d7ff3b9aca"
        "00695735a6a46e6f6465a6656467652d31a4726f6c65a86578656375746f72a77461736b5f6964a3612d31a87265706c"
        "795f746fa77265706c792e6f"
    ),
    "control-reply-minimal": (
        "86a6736368656d61af636f6e74726f6c5f7265706c792f31a26964a36f2d31a7636f6d6d616e64a470696e67a46e6f64"
        "65a6656467652d31a4726f6c65aa646c712d726561706572a26174d6ff695735a5"
    ),
    "control-reply-full": (
        "88a6736368656d61af636f6e74726f6c5f7265706c792f31a26964a36f2d31a7636f6d6d616e64a57768657265a46e6f"
        "6465a6656467652d31a4726f6c65b3746965722d6578656375746f722d6c69676874a26174d7ff3b9aca00695735a6a4"
        "64617461a772756e6e696e67a56572726f72a26e6f"
    ),
    "cluster-change-minimal": (
        "86a6736368656d61b0636c75737465725f6368616e67652f31a477686174ab71756f72756d5f6c6f7374a26f6ec2a46e"
        "6f6465a87261626269744061a77365656e5f6279a87261626269744062a26174d6ff695735a5"
    ),
    "cluster-change-full": (
        "87a6736368656d61b0636c75737465725f6368616e67652f31a477686174a5616c61726da26f6ec3a46e6f6465a87261"
        "626269744061a77365656e5f6279a87261626269744062a26174d7ff3b9aca00695735a6a664657461696ca66d656d6f"
        "7279"
    ),
    "rpc_request-minimal": (
        "86a6736368656d61ad7270635f726571756573742f31a26964a3722d31a773657276696365a86d6174682e727063a763"
        "726561746564d6ff695735a5a974696d656f75745f73cb403e000000000000a87265706c795f746fa77265706c792e72"
    ),
    "rpc_request-full": (
        "8aa6736368656d61ad7270635f726571756573742f31a26964a3722d31a773657276696365a86d6174682e727063a461"
        "72677382a16105a16203a763726561746564d7ff3b9aca00695735a6a974696d656f75745f73cb3fe0000000000000a8"
        "7265706c795f746fa77265706c792e72ae636f7272656c6174696f6e5f6964a163ac636175736174696f6e5f6964a170"
        "ab7472616365706172656e74d93730302d34626639326633353737623334646136613363653932396430653065343733"
        "362d303066303637616130626139303262372d3031"
    ),
    "actor-minimal": ("de0003a6736368656d61a76163746f722f31a26964a36d2d31a66d6574686f64a3616464"),
    "actor-full": (
        "de000fa6736368656d61a76163746f722f31a26964a36d2d31a773656e745f6d7302a761646472657373ad73686f702f"
        "436172742f616461a66d6574686f64a3616464a46172677381a46974656d01a974696d656f75745f73cb403e00000000"
        "0000a87265706c795f746fa173af6964656d706f74656e63795f6b6579a16ba864656c61795f6d7303a66475655f6d73"
        "01a6686f6c646572a168ae636f7272656c6174696f6e5f6964a163ab7472616365706172656e74a174a7686561646572"
        "7381a161a162"
    ),
    "actor_reply-minimal": ("82a6736368656d61ad6163746f725f7265706c792f31a26964a36d2d31"),
    "actor_reply-full": (
        "84a6736368656d61ad6163746f725f7265706c792f31a26964a36d2d31a576616c756508a56572726f7281a474797065"
        "aa56616c75654572726f72"
    ),
    "actor_batch-minimal": ("83a6736368656d61ad6163746f725f62617463682f31a673656e646572a173a66e756d62657201"),
    "actor_batch-full": (
        "85a6736368656d61ad6163746f725f62617463682f31a673656e646572a173a66e756d62657202a5616674657201a86d"
        "657373616765739182a26964a36d2d31a66d6574686f64a3616464"
    ),
    "rpc_reply-minimal": "82a6736368656d61ab7270635f7265706c792f31a26964a3722d31",
    "rpc_reply-full": (
        "87a6736368656d61ab7270635f7265706c792f31a26964a3722d31a576616c756581a6726573756c7408a56572726f72"
        "82a474797065aa56616c75654572726f72a76d657373616765a26e6fa6736572766572a86d6174682e727063ae636f72"
        "72656c6174696f6e5f6964a163ab7472616365706172656e74d93730302d346266393266333537376233346461366133"
        "63653932396430653065343733362d303066303637616130626139303262372d3031"
    ),
    "error-minimal": "81a474797065aa56616c75654572726f72",
    "error-full": "83a474797065aa56616c75654572726f72a76d657373616765a26e6fa974726163656261636ba27462",
    "event-delay": "82aa6e6f745f6265666f7265d6ff695735a5a6776169745f73cb3ff8000000000000",
    "key-backlog": (
        "86a36b6579a8757365723d616e6ea777616974696e6703a772756e6e696e6701a86f6c646573745f73cb3fe000000000"
        "0000a6776169745f73c0a87061757365645f73c0"
    ),
    "limit-backlog": (
        "de0010a773657276696365a473686f70a47461736ba46d61696ca761745f6f6e636502aa696e74657276616c5f73cb3fe000"
        "0000000000a777616974696e6703aa69735f7061727469616cc2a6776169745f73cb3ff8000000000000a86f6c646573"
        "745f73c0ab6b6565705f6c6174657374c0a87265706c6163656400a671756575657380a46b65797390"
        "a769735f66616972c2aa6465626f756e63655f73c0a87061757365645f73c0a973757370656e64656480"
    ),
    "store-memory": (
        "89a47573656405a56c696d69740aa87072657373757265cb3fe0000000000000a56b696e647381a5666c6f777301a66c"
        "696d69747381a5666c6f777304ab726574656e74696f6e5f73cb403f000000000000b06861735f6261636b7072657373"
        "757265c3b26861735f756e68656c645f726573756c7473c2b56861735f666c6f775f6261636b7072657373757265c2"
    ),
    "load-minimal": "83a474696572a56c69676874a3637075cb3fe0000000000000a96d656d6f72795f6d62cd0200",
    "load-full": (
        "87a474696572a56c69676874a3637075cb3fe0000000000000a96d656d6f72795f6d62cd0200a86370755f75736564cb"
        "3fd0000000000000ae6d656d6f72795f757365645f6d6240a772756e6e696e6701a777616974696e6702"
    ),
}


@pytest.mark.parametrize("name", MESSAGES)
def test_json_bytes_are_frozen(name):
    message = MESSAGES[name]
    assert encode(message, JSON) == GOLDEN_JSON[name]
    assert as_data(decode(GOLDEN_JSON[name], type(message), JSON)) == as_data(message)


@pytest.mark.parametrize("name", MESSAGES)
def test_messagepack_bytes_are_frozen(name):
    message = MESSAGES[name]
    assert encode(message, MSGPACK) == bytes.fromhex(GOLDEN_MSGPACK[name])
    assert as_data(decode(bytes.fromhex(GOLDEN_MSGPACK[name]), type(message), MSGPACK)) == as_data(message)


@pytest.mark.parametrize("name", ["task-minimal", "event-minimal", "rpc_request-minimal"])
def test_header_bytes_are_frozen(name):
    message = msgspec.structs.replace(MESSAGES[name], headers={"tenant": "ada"})
    assert encode(message, JSON) == GOLDEN_JSON[name][:-1] + b',"headers":{"tenant":"ada"}}'


def as_data(message):
    """Return the message with its raw fields decoded, because `Raw` objects compare by identity."""
    return {
        name: msgspec.json.decode(value) if isinstance(value, Raw) else value
        for name, value in msgspec.structs.asdict(message).items()
    }


def test_every_message_type_has_golden_bytes():
    from fogactors.wire import messages, monitoring

    values = [*vars(messages).values(), *vars(monitoring).values()]
    found = [each for each in values if isinstance(each, type) and issubclass(each, msgspec.Struct)]
    structs = {each for each in found if each.__module__ in (messages.__name__, monitoring.__name__)}
    assert structs == {type(each) for each in MESSAGES.values()}


@pytest.mark.parametrize("name", MESSAGES)
def test_version_1_decoder_ignores_unknown_fields_from_later_version(name):
    body = msgspec.json.decode(GOLDEN_JSON[name]) | {"added_later": {"deep": [1]}}
    if "schema" in body:
        body["schema"] = body["schema"].replace("/1", "/2")
    message = decode(msgspec.json.encode(body), type(MESSAGES[name]))
    expected = as_data(MESSAGES[name])
    assert as_data(message) == (expected | {"schema": body["schema"]} if "schema" in body else expected)


@pytest.mark.parametrize("name", MESSAGES)
@pytest.mark.parametrize("content_type", [JSON, MSGPACK])
def test_later_decoder_with_new_optional_field_accepts_version_1(name, content_type):
    old = type(MESSAGES[name])
    later = msgspec.defstruct(old.__name__, [("added_later", int, 7)], bases=(old,), kw_only=True)
    message = decode(encode(MESSAGES[name], content_type), later, content_type)
    assert as_data(message) == as_data(MESSAGES[name]) | {"added_later": 7}
