"""The contract of every store: fair queues, permits and rates."""

import anyio
import pytest
from msgspec import json
from msgspec.structs import replace

from fogactors.features.limits.backlogs import limit_backlogs
from fogactors.features.limits.store import (
    BATCH,
    BODIES,
    CHANNEL,
    EMBEDDED_START_BYTES,
    HOLDER_CHANNEL,
    IDLE,
    KEY_STATES,
    LIMITS,
    OWNERS,
    READY,
    RESERVED_S,
    START_BYTES,
    STARTS,
    TASKS,
    TOGETHER_S,
    USAGE,
    Rule,
    ScheduleDue,
)
from fogactors.features.limits.waiting import WaitingStore
from tests.features.limits.holder import ONE_AT_ONCE, QUEUE, Holder, entry

pytestmark = pytest.mark.asyncio

UNLIMITED = Rule()
HOURLY = Rule(interval=3600)
HIGH = f"{QUEUE}.high"
HEAVY = f"{QUEUE}.heavy"


@pytest.fixture
def first(store) -> Holder:
    return Holder(store)


@pytest.fixture
def second(other) -> Holder:
    return Holder(other, "second")


async def run_all(holder: Holder, slots: int = 1) -> list[str]:
    """Claim and finish tasks until none can start, and return their IDs in order."""
    started = []
    claimed = await holder.claim(slots)
    while claimed:
        started += claimed
        claimed = await holder.finish(*claimed, slots=slots)
    return started


async def test_withdrawn_task_survives_maintenance(store, first):
    await first.add(entry("a", UNLIMITED))
    waiting = WaitingStore(store)
    grant = await waiting.withdraw("a", QUEUE)
    await waiting.announce("shop", "owner", 0, {}, 30)
    await waiting.requeue(grant.permit, may_have_run=False)
    assert await first.claim() == ["a"]


# -- turns


@pytest.mark.parametrize("slots", [1, 2, 100])
async def test_keys_take_turns(first, slots):
    for key, count in (("a", 4), ("b", 2), ("c", 1)):
        await first.add(*(entry(f"{key}{number}", UNLIMITED, key=key) for number in range(count)))
    assert await run_all(first, slots) == ["a0", "b0", "c0", "a1", "b1", "a2", "a3"]


async def test_key_whose_only_task_is_returned_keeps_its_turn(first, second):
    await first.add(entry("a0", UNLIMITED, key="a"), *(entry(f"b{number}", UNLIMITED, key="b") for number in range(5)))
    unstarted = await second.claim(1)
    assert await first.claim(1) == ["b0"]
    await second.release(*unstarted)
    assert await first.claim(1) == ["a0"]


async def test_finished_task_is_added_as_a_redelivery(first, harness):
    harness.execute("SET", "fog:result:late", "{}")
    await first.claim(2, entries=[entry(name, UNLIMITED) for name in ("late", "new")])
    assert [first.grants[name].entry.is_redelivered for name in ("late", "new")] == [True, False]


async def test_many_returned_claims_do_not_delay_a_new_key(first, second):
    await first.add(*(entry(f"b{number}", UNLIMITED, key="b") for number in range(20)))
    unstarted = await second.claim(10)
    await first.add(entry("a0", UNLIMITED, key="a"))
    await second.release(*unstarted)
    assert "a0" in await first.claim(3)


async def test_keys_start_equally_often_while_a_worker_returns_its_claims(first, second):
    await first.add(*(entry(f"{key}{number}", UNLIMITED, key=key) for key in "ab" for number in range(20)))
    started = []
    for _ in range(20):
        unstarted = await second.claim(1)
        started += await first.claim(1)
        await second.release(*unstarted)
    assert 8 <= sum(task.startswith("a") for task in started) <= 12


async def test_lone_key_does_not_save_up_turns(first):
    await first.add(*(entry(f"a{number}", UNLIMITED, key="a") for number in range(5)))
    await first.release(*await first.claim(5))
    await first.add(entry("b0", UNLIMITED, key="b"))
    assert "b0" in await first.claim(2)


async def test_lone_key_uses_every_slot(first, second):
    await first.add(*(entry(number, UNLIMITED, key="a") for number in range(10)))
    assert [len(await holder.claim(5)) for holder in (first, second)] == [5, 5]


async def test_worker_claims_only_from_its_queues(store, first):
    await first.add(entry("heavy", UNLIMITED, queue=HEAVY), entry("light", UNLIMITED))
    assert await first.claim() == ["light"]
    assert await Holder(store, "large", (HEAVY,)).claim() == ["heavy"]


async def test_new_task_notifies_other_workers(first, other):
    async with other.listen(f"{CHANNEL}shop") as notifications:
        await first.add(entry("a"))
        with anyio.fail_after(10):
            assert json.decode(await anext(notifications), type=ScheduleDue) == ScheduleDue(READY + QUEUE, 0.0)


async def test_message_is_added_once_and_other_attempt_must_wait(first):
    assert await first.add(entry("a"), entry("a"), entry("a", digest="other")) == [True, True, False]
    assert await run_all(first) == ["a"]


# -- permits


async def test_workers_share_the_permits_of_a_key(first, second):
    await first.add(*(entry(name, Rule(at_once=2), key="k") for name in "abcd"), entry("other", key="other"))
    assert await first.claim(1) == ["a"]
    assert await second.claim() == ["other", "b"]
    assert await first.finish("a") == ["c"]


async def test_released_task_keeps_its_position(first, second):
    await first.claim(entries=[entry("a"), entry("b")])
    await first.release("a")
    assert await second.claim() == ["a"]
    assert not second.grants["a"].entry.is_redelivered


async def test_expired_permit_counts_as_failure_and_cannot_be_renewed(store, second, harness):
    crashed = Holder(store, lease_s=0.1)
    await crashed.claim(entries=[entry("a"), entry("b")])
    await harness.advance(0.2)
    assert await second.claim() == ["a"]
    assert second.grants["a"].entry.failures == 1
    assert not await crashed.renew("a")


@pytest.mark.parametrize(("rule", "taken_over"), [(UNLIMITED, []), (ONE_AT_ONCE, ["a"])])
async def test_connected_holder_keeps_an_expired_permit_unless_it_is_exclusive(
    store, second, harness, rule, taken_over
):
    async with store.listen(f"{HOLDER_CHANNEL}first"):
        await Holder(store, lease_s=0.1).claim(entries=[entry("a", rule)])
        await harness.advance(0.2)
        assert await second.claim() == taken_over


async def test_renewal_extends_permit(store, second, harness):
    holder = Holder(store, lease_s=0.1)
    await holder.claim(entries=[entry("a")])
    holder.lease_s = 60
    assert await holder.renew("a")
    await harness.advance(0.2)
    assert await second.claim() == []


async def test_renewal_restores_permit_that_the_store_has_lost(first, second, harness):
    await first.claim(entries=[entry("a")])
    await harness.wipe()
    assert await first.renew("a")
    assert await second.claim(entries=[entry("b")]) == []


async def test_kept_permit_blocks_the_key_after_its_task_has_finished(first):
    await first.claim(entries=[entry("a"), entry("b")])
    assert await first.release("a", slots=1, is_finished=True, is_kept=True) == []
    assert await first.finish("a") == ["b"]


async def test_repeated_request_returns_the_same_tasks(first):
    request = first.request(1, entries=[entry("a", HOURLY), entry("b", HOURLY)])
    replies = [await first.send(request) for _ in range(2)]
    assert [[grant.entry.id for grant in reply.grants] for reply in replies] == [["a"], ["a"]]


async def test_tasks_of_a_lost_reply_return_without_a_failure(first):
    await first.claim(entries=[entry("a")])
    reply = await first.send(replace(first.request(1), received=0))
    assert [(grant.entry.id, grant.entry.failures) for grant in reply.grants] == [("a", 0)]


async def test_delayed_request_claims_nothing(first):
    delayed = first.request(1)
    await first.add(entry("a"))
    assert (await first.send(delayed)).grants == []


# -- rates


async def test_rate_allows_no_burst_after_an_idle_period(first, harness):
    rule = Rule(interval=0.5)
    await first.finish(*await first.claim(entries=[entry("a", rule)]))
    await harness.advance(1.1)
    assert await first.claim(entries=[entry(name, rule) for name in "bc"]) == ["b"]


async def test_reply_says_when_the_rate_allows_the_next_start(first):
    reply = await first.send(first.request(2, entries=[entry(name, HOURLY) for name in "ab"]))
    assert reply.waits_s[READY + QUEUE] == pytest.approx(3600, abs=1)


async def test_task_that_did_not_start_does_not_count_toward_the_rate(first):
    await first.claim(entries=[entry(name, HOURLY) for name in "abc"])
    assert await first.release("a", slots=1, is_finished=True) == ["b"]
    assert await first.finish("b") == []


async def test_starts_after_downloads_are_spaced(first, harness):
    await first.claim(entries=[entry(name, Rule(interval=1), has_payloads=True) for name in "ab"])
    await harness.advance(1.1)
    assert await first.claim() == ["b"]
    assert await first.limits.pace(first.grants["a"].permit) == 0
    assert 0 < await first.limits.pace(first.grants["b"].permit) <= 1


async def test_late_start_delays_the_next_one(first, harness):
    await first.claim(entries=[entry(name, Rule(interval=1)) for name in "ab"])
    await harness.advance(0.7)
    assert await first.limits.pace(first.grants["a"].permit) == 0
    await harness.advance(0.4)
    assert await first.claim() == []


async def test_idle_key_keeps_its_rate_but_no_state(first, store):
    await first.finish(*await first.claim(entries=[entry("a", HOURLY, key="k")]))
    assert await store.transport.command("read", "HLEN", KEY_STATES) == 0
    assert await first.claim(entries=[entry("b", HOURLY, key="k"), entry("c", HOURLY, key="other")]) == ["c"]


async def test_idle_key_is_forgotten_once_its_rate_allows_a_start(first, store, harness):
    rule = Rule(interval=0.5)
    await first.finish(*await first.claim(entries=[entry("a", rule, key="k")]))
    await harness.advance(0.6)
    assert not (await first.announce(rule)).has_tasks
    assert await store.transport.command("read", "ZCARD", f"{STARTS}shop work") == 0


async def test_idle_key_is_budgeted_at_its_size_in_the_store(first, store):
    await first.finish(*await first.claim(entries=[entry("a", HOURLY, key="k")]))
    used = int(await store.transport.command("read", "HGET", USAGE, "bytes"))
    assert used == (EMBEDDED_START_BYTES if store.transport.is_embedded else START_BYTES)


async def test_idle_key_of_version_0_4_keeps_its_rate(first, store, harness):
    now = store.clock.now().timestamp()
    await first.announce(HOURLY)
    state = {"running": 0, "waiting": 0, "position": 1, "queues": {}, "skipped": {}, "turn": now, "start": now}
    harness.execute("HSET", KEY_STATES, "shop work k", json.encode(state))
    harness.execute("ZADD", IDLE, now + 3600, "shop work k")
    await first.announce(HOURLY)
    assert await store.transport.command("read", "HLEN", KEY_STATES) == 0
    assert await first.claim(entries=[entry("a", HOURLY, key="k")]) == []


async def test_rate_continues_from_the_state_of_version_0_3(first, store, harness):
    next_start = store.clock.now().timestamp() + 1800
    harness.execute("HSET", "fog:limit:state:shop work ", "next_start", next_start, "interval", 3600)
    assert await first.claim(entries=[entry("a", HOURLY)]) == []


# -- priorities and order


async def test_one_at_once_keeps_the_order_across_queues(store, first, harness):
    heavy = Holder(store, "large", (HEAVY,))
    await first.add(entry("a", queue=HEAVY), entry("b"))
    await harness.advance(RESERVED_S + 0.1)
    assert await first.claim() == []
    assert await run_all(heavy) == ["a"]
    assert await first.claim() == ["b"]


@pytest.mark.slow_on_servers
@pytest.mark.parametrize("end", ["cancel", "expire"])
async def test_dead_task_without_a_worker_does_not_block_its_key(first, harness, end):
    await first.add(entry("a", queue=HEAVY, expires_s=0.0 if end == "expire" else None), entry("b"))
    assert await first.claim(dismissals=["a"] if end == "cancel" else []) == []
    await harness.advance(RESERVED_S + 0.1)
    assert await first.claim() == ["b"]


async def test_tasks_that_enter_together_are_sorted_but_a_late_task_goes_last(first, second, harness):
    await first.add(entry("b", due=20), entry("d", due=40))
    await second.add(entry("a", due=10), entry("c", due=30))
    await harness.advance(TOGETHER_S + 0.1)
    await first.add(entry("late", due=5))
    assert await run_all(first) == ["a", "b", "c", "d", "late"]


async def test_task_from_a_wrong_clock_keeps_its_place(first):
    await first.add(entry("a", due=2**52))
    await first.add(entry("b", due=10))
    assert await run_all(first) == ["a", "b"]


async def test_last_permit_goes_to_the_higher_priority_of_another_worker(store, first):
    rule = Rule(at_once=2)
    await first.add(entry("a", rule), entry("b", rule), entry("urgent", rule, queue=HIGH, level=0))
    assert await first.claim() == ["a"]
    assert await Holder(store, "other", (HIGH,)).claim() == ["urgent"]


async def test_queue_without_a_worker_delays_a_key_only_once(first, harness):
    await first.add(entry("urgent", queue=HIGH, level=0), entry("a"), entry("b"))
    assert await first.claim() == []
    await harness.advance(RESERVED_S + 0.1)
    assert await run_all(first) == ["a", "b"]


# -- dismissals


async def test_keep_latest_dismisses_the_oldest_tasks_once(first):
    rule = Rule(at_once=1, keep_latest=2)
    entries = [entry(position, rule, position=position) for position in (2, 3, 4, 1)]
    assert await first.claim(0, entries=entries) == ["1", "2"]
    assert all(grant.is_dismissed and grant.entry.is_replaced for grant in first.grants.values())
    assert await first.finish("1", "2") == ["3"]


async def test_replaced_task_is_dismissed_again_after_a_crash(store, second, harness):
    rule = Rule(at_once=1, keep_latest=1)
    await Holder(store, lease_s=0.1).add(entry("a", rule), entry("b", rule))
    await harness.advance(0.2)
    assert await second.claim(0) == ["a"]
    assert second.grants["a"].entry.is_replaced


async def test_expired_task_is_dismissed_without_a_permit(first, harness):
    await first.claim(entries=[entry("a"), entry("b", expires_s=0.1)])
    await harness.advance(0.2)
    assert await first.claim(0) == ["b"]
    assert first.grants["b"].is_dismissed


async def test_running_task_cannot_be_dismissed(first, second):
    await first.claim(entries=[entry("a"), entry("b")])
    assert await second.claim(dismissals=["a", "b", "unknown"]) == ["b"]


# -- rules


@pytest.mark.parametrize("order", [1, -1], ids=["old first", "new first"])
async def test_rule_of_the_newest_worker_applies_to_all(first, second, order):
    for holder, at_once, uptime_s in [(first, 1, 100), (second, 3, 0)][::order]:
        await holder.announce(Rule(at_once), uptime_s)
    assert len(await first.claim(entries=[entry(name) for name in "abcd"])) == 3


async def test_retracted_rule_yields_to_an_older_worker(first, second):
    await second.announce(Rule(at_once=3), ttl_s=0)
    await first.announce(ONE_AT_ONCE, uptime_s=100)
    assert await first.claim(entries=[entry(name) for name in "ab"]) == ["a"]


async def test_raised_rate_applies_to_every_waiting_key(first, harness):
    keys = [f"k{number}" for number in range(2 * BATCH)]
    await first.add(*(entry(f"{key}-{number}", HOURLY, key=key) for key in keys for number in range(2)))
    assert len(await run_all(first, 100)) == len(keys)
    while (await first.announce(Rule(interval=0.01))).has_more:
        pass
    await harness.advance(0.02)
    assert len(await run_all(first, 100)) == len(keys)


async def test_task_without_a_limit_stores_no_rule(first):
    overview = await first.announce(None)
    assert not overview.has_tasks
    assert not overview.must_sweep


async def test_limit_that_no_worker_defines_eventually_releases_its_tasks(first, harness):
    await first.add(*(entry(name, HOURLY, limit="removed") for name in "ab"))
    await first.announce(None)
    assert await first.claim() == ["a"]
    harness.execute("HSET", OWNERS, "shop removed", json.encode({"since": 0, "at": 0, "expires": 0}))
    await first.announce(None)
    assert await first.claim() == ["b"]
    assert first.grants["b"].is_unowned


async def test_one_worker_at_a_time_sweeps_the_backups(first, second):
    assert [(await holder.announce(ONE_AT_ONCE)).must_sweep for holder in (first, second)] == [True, False]


# -- backups


async def test_review_distinguishes_finished_tasks_from_lost_ones(first):
    entries = [entry(name) for name in ("done", "waiting")]
    reply = await first.send(first.request(1, entries=entries))
    await first.finish("done", slots=0)
    ids = [reply.backup_id, reply.backup_id, "unknown"]
    _, findings = await first.limits.review_backups("shop", [*entries, entry("lost")], ids, [b"{}"] * 3)
    assert findings == ["finished", "unfinished", "restored"]
    assert await run_all(first) == ["waiting", "lost"]


async def test_sweep_forgets_old_backups(first, harness):
    reply = await first.send(first.request(1, entries=[entry("a")]))
    await first.finish("a")
    await harness.advance(0.1)
    await first.limits.end_sweep("shop", 0.0, 30.0)
    _, findings = await first.limits.review_backups("shop", [entry("a")], [reply.backup_id], [b""])
    assert findings == ["lost"]


# -- reports


async def test_backlog_lists_the_largest_keys_and_their_waits(first, store, harness):
    await first.claim(entries=[entry(number, HOURLY, key=key) for number, key in enumerate("aabbbb")])
    await harness.advance(0.1)
    [backlog] = await limit_backlogs(store)
    assert backlog.queues == {QUEUE: 4}
    assert [(key.key, key.waiting, key.running) for key in backlog.keys] == [("key=b", 3, 1), ("key=a", 1, 1)]
    assert backlog.wait_s == pytest.approx(3 * 3600, abs=30)
    assert 0.09 < backlog.keys[0].oldest_s < 30


async def test_backlog_of_concurrency_limit_is_estimated_from_run_times(first, store, harness):
    await first.claim(entries=[entry(number) for number in range(12)])
    assert (await limit_backlogs(store))[0].wait_s is None
    await harness.advance(0.1)
    await first.finish("0")
    assert (await limit_backlogs(store))[0].wait_s > 0.99


# -- damage


@pytest.mark.parametrize(
    "command",
    [
        ("HSET", TASKS, "a", "{"),
        ("HDEL", BODIES, "a"),
        ("HSET", KEY_STATES, "shop work k", "[]"),
        ("HSET", KEY_STATES, "shop work k", '{"queues":{"work.shop":1},"running":"one"}'),
        ("HSET", LIMITS, "shop work", '{"queues":{}}'),
    ],
    ids=["task", "body", "key", "field of a key", "field of a limit"],
)
async def test_damage_sets_aside_only_its_limit(first, store, harness, command):
    entries = [entry("a", key="k"), entry("b", key="k"), entry("finished", limit="mail"), entry("c", limit="mail")]
    backup_id = (await first.send(first.request(entries=entries[2:]))).backup_id
    await first.finish(*await first.claim(), slots=0)
    backup_ids = [(await first.send(first.request(entries=entries[:2]))).backup_id] * 2 + [backup_id] * 2
    harness.execute(*command)

    assert await first.claim() == ["c"]
    assert "shop work" in (await store.damage.read()).reports[0].detail
    _, findings = await first.limits.review_backups("shop", entries, backup_ids, [b"{}"] * 4)
    assert findings == ["restored", "restored", "finished", "unfinished"]
    assert await run_all(first) == ["a", "b"]
