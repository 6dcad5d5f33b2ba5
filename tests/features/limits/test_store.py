"""The contract of every store: permits, rates and waiting lists."""

import anyio
import pytest

from fogactors.features.limits.store import (
    FRONT,
    PRUNE,
    SKIP_AFTER_S,
    SKIP_NEXT_S,
    STATE,
    LimitStore,
    Permit,
    limit_backlogs,
)
from fogactors.store.results import CANCELLED

pytestmark = pytest.mark.asyncio

CHANNEL = "fog:limit:shop"


HIGH, NORMAL, LOW = range(3)


def permit(ticket, *, key="k", at_once=1, interval_s=0.0, lease_s=60.0, level=NORMAL):
    return Permit(f"shop work {key}", CHANNEL, ticket, f"holder of {ticket}", at_once, interval_s, lease_s, level)


async def announce(store, owner, uptime_s, at_once=0, interval_s=0.0):
    return await LimitStore(store).announce(CHANNEL, owner, uptime_s, {"shop work": (at_once, interval_s)})


async def test_clients_share_the_permits_for_a_key(store, other):
    assert await LimitStore(store).acquire(permit("a", at_once=2)) is None
    assert await LimitStore(other).acquire(permit("b", at_once=2)) is None
    wait = await LimitStore(store).acquire(permit("c", at_once=2))
    assert wait.position == 0
    assert wait.retry_after_s == pytest.approx(60, abs=10)
    assert await LimitStore(store).acquire(permit("d", key="another")) is None


async def test_acquiring_and_releasing_a_permit_are_idempotent(store):
    for ticket in "aab":
        assert await LimitStore(store).acquire(permit(ticket, at_once=2)) is None
    for _ in range(2):
        await LimitStore(store).release(permit("a", at_once=2), 0.0)
    assert await LimitStore(store).acquire(permit("c", at_once=2)) is None
    assert await LimitStore(store).acquire(permit("d", at_once=2)) is not None


async def test_released_permit_goes_to_first_waiter_and_notifies_it(store, other):
    await LimitStore(store).acquire(permit("a"))
    assert [(await LimitStore(store).acquire(permit(ticket))).position for ticket in "cbdc"] == [0, 0, 2, 1]
    async with other.listen(CHANNEL) as notices:
        await LimitStore(store).release(permit("a"), 0.0)
        assert await LimitStore(store).acquire(permit("c")) is not None
        with anyio.fail_after(10):
            assert await anext(notices) == '{"subject":"shop work k","turn":[1,"b"]}'
    assert await LimitStore(store).acquire(permit("b")) is None


async def test_unresponsive_waiter_is_skipped_without_losing_its_place_in_line(store, harness):
    for ticket in "abcd":
        await LimitStore(store).acquire(permit(ticket))
    await LimitStore(store).release(permit("a"), 0.0)
    await harness.advance(SKIP_AFTER_S + 0.01)
    assert await LimitStore(store).acquire(permit("c")) is None
    assert [(await LimitStore(store).acquire(permit(ticket))).position for ticket in "dbd"] == [0, 0, 1]
    await LimitStore(store).release(permit("c"), 0.0)
    await harness.advance(SKIP_NEXT_S + 0.01)  # The ticket is skipped sooner the second time.
    assert await LimitStore(store).acquire(permit("d")) is None


async def test_withdrawn_waiter_is_removed_from_waiting_list(store):
    for ticket in "abc":
        await LimitStore(store).acquire(permit(ticket))
    await LimitStore(store).release(permit("b"), 0.0)
    assert (await LimitStore(store).acquire(permit("c"))).position == 0


async def test_expired_permit_goes_to_another_holder_and_cannot_be_renewed(store, harness):
    await LimitStore(store).acquire(permit("a", lease_s=0.05))
    await harness.advance(0.1)
    assert await LimitStore(store).acquire(permit("b")) is None
    assert not await LimitStore(store).renew(permit("a"))
    await LimitStore(store).release(permit("a"), 0.0)
    assert await LimitStore(store).acquire(permit("c")) is not None


async def test_renewal_extends_permit(store, harness):
    await LimitStore(store).acquire(permit("a", lease_s=0.1))
    assert await LimitStore(store).renew(permit("a"))
    await harness.advance(0.2)
    assert await LimitStore(store).acquire(permit("b")) is not None


async def test_renewal_restores_permit_lost_by_store(store):
    assert await LimitStore(store).renew(permit("a"))
    assert await LimitStore(store).acquire(permit("b")) is not None


async def test_rate_limit_spaces_starts_evenly_even_after_idle_period(store, harness):
    assert await LimitStore(store).acquire(permit("a", at_once=0, interval_s=0.05)) is None
    await harness.advance(0.4)
    assert await LimitStore(store).acquire(permit("b", at_once=0, interval_s=0.05)) is None
    wait = await LimitStore(store).acquire(permit("c", at_once=0, interval_s=100))
    assert wait.retry_after_s == wait.rate_s == pytest.approx(100, abs=10)


async def test_permit_wait_response_includes_average_task_run_time(store):
    for ticket, run_s in (("a", 1.0), ("b", 2.0)):
        await LimitStore(store).acquire(permit(ticket))
        await LimitStore(store).release(permit(ticket), run_s)
    await LimitStore(store).acquire(permit("c"))
    assert (await LimitStore(store).acquire(permit("d"))).run_s == pytest.approx(1.1)


async def test_position_counts_higher_priorities_of_the_same_key_only(store):
    for key in "jk":
        await LimitStore(store).acquire(permit("running", key=key))
    await LimitStore(store).acquire(permit("a", key="j", level=HIGH))
    waiters = [permit("b", level=LOW), permit("c"), permit("d", level=HIGH), permit("e", level=HIGH)]
    for each in waiters:
        await LimitStore(store).acquire(each)
    assert [(await LimitStore(store).acquire(each)).position for each in waiters] == [3, 2, 0, 1]


async def test_absent_high_priority_does_not_block_low_priority(store, harness):
    for each in (permit("running"), permit("a", level=HIGH), permit("b", level=LOW)):
        await LimitStore(store).acquire(each)
    await LimitStore(store).release(permit("running"), 0.0)
    await harness.advance(SKIP_AFTER_S + 0.01)
    assert await LimitStore(store).acquire(permit("b", level=LOW)) is None


async def test_raised_rate_counts_from_the_last_start(store):
    await LimitStore(store).acquire(permit("a", at_once=0, interval_s=86_400))
    wait = await LimitStore(store).acquire(permit("b", at_once=0, interval_s=100))
    assert wait.rate_s == pytest.approx(100, abs=10)


async def test_clock_set_back_delays_next_start_by_one_interval_at_most(store, harness):
    await LimitStore(store).acquire(permit("a", at_once=0, interval_s=100))
    harness.execute("HSET", STATE + permit("a").key, "next_start", 1e10)
    assert (await LimitStore(store).acquire(permit("b", at_once=0, interval_s=100))).rate_s == pytest.approx(100)


@pytest.mark.parametrize("order", [("old", "new"), ("new", "old")])
async def test_rule_of_the_newest_worker_applies_to_all(store, order):
    for owner in order:
        await announce(store, owner, *{"old": (1000, 1), "new": (0, 2)}[owner])
    assert [await LimitStore(store).acquire(permit(each, at_once=1)) is None for each in "abc"] == [True, True, False]


async def test_task_without_limit_is_announced_only_while_it_has_a_backlog(store):
    assert not await announce(store, "new", 0)
    for ticket in "ab":
        await LimitStore(store).acquire(permit(ticket))
    assert await announce(store, "new", 0)
    assert await LimitStore(store).acquire(permit("b")) is None


async def test_ticket_expires_at_its_deadline(store, harness):
    await LimitStore(store).acquire(permit("a"))
    await LimitStore(store).acquire(permit("b"), 0.05)
    await harness.advance(0.1)
    assert await limit_backlogs(store) == ()
    assert (await LimitStore(store).acquire(permit("c"))).position == 0


async def test_renewal_extends_tickets_and_reports_missing_ones(store, harness):
    await LimitStore(store).acquire(permit("a"))
    await LimitStore(store).acquire(permit("b"), 1.0)
    ttls_s = {permit(each).entry: 60.0 for each in "bc"}
    assert await LimitStore(store).renew_tickets("shop work", ttls_s) == {permit("c").entry}
    await harness.advance(1.1)
    assert [each.waiting for each in await limit_backlogs(store)] == [1]


async def test_backlog_counts_all_keys_and_estimates_the_longest(store):
    for key, count in {**dict.fromkeys(map(str, range(60)), 2), "45x": 11}.items():
        for number in range(count):
            await LimitStore(store).acquire(permit(f"{number:02}", key=key, at_once=0, interval_s=1000))
    [backlog] = await limit_backlogs(store)
    assert (backlog.service, backlog.task, backlog.waiting, backlog.interval_s) == ("shop", "work", 70, 1000)
    assert backlog.wait_s == pytest.approx(10_000, abs=100)


async def test_backlog_of_concurrency_limit_is_estimated_from_run_times(store):
    for ticket in "abcd":
        await LimitStore(store).acquire(permit(ticket))
    assert [each.wait_s for each in await limit_backlogs(store)] == [None]
    await LimitStore(store).release(permit("a"), 5.0)
    assert [each.wait_s for each in await limit_backlogs(store)] == [15.0]


@pytest.mark.system
async def test_dead_tickets_behind_a_live_one_do_not_inflate_positions(store):
    for ticket in ("0", "1"):
        await LimitStore(store).acquire(permit(ticket, lease_s=600))
    for number in range(FRONT + 10):
        await LimitStore(store).acquire(permit(f"2 0:unknown.flow.{number}"))
    assert (await LimitStore(store).acquire(permit("3"))).position < FRONT


@pytest.mark.expensive
async def test_cancelled_backlog_of_higher_priority_does_not_delay_live_task(store, harness):
    await LimitStore(store).acquire(permit("a", lease_s=600))
    for number in range(PRUNE + 10):
        await LimitStore(store).acquire(permit(f"1 0:{number}", level=HIGH))
    harness.execute("ZADD", CANCELLED, *(part for number in range(PRUNE + 10) for part in (1e13, f"0:{number}")))
    await LimitStore(store).release(permit("a"), 0.0)
    assert await LimitStore(store).acquire(permit("2 0:live", level=LOW)) is None
    assert await limit_backlogs(store) == ()
