"""The store scripts of durable actors, driven directly to reach states that depend on timing in a real system."""

import anyio
import pytest
from msgspec import json
from msgspec.structs import replace

from fogactors.errors import LeaseLost
from fogactors.features.actors import store as actors
from fogactors.features.actors.handoff import ActorsReady, Offer
from fogactors.features.actors.store import ActorStore, Batch, HostStep, TurnReport, wake_channel, worker_channel

pytestmark = pytest.mark.asyncio

A, B = "s/T/a", "s/T/b"
BLOCKED = '{"waited_s":1}'


def batch(number: int, *, after: int = 0, address: str = A) -> Batch:
    return Batch("sender", number, after, [(address, str(number), "")])


def step(worker: str, token: int, number: int, *reports: TurnReport, slots: int = 10, **fields) -> HostStep:
    return HostStep("s", worker, token, number, list(reports), ["s/T"], slots, min(slots, 2), **fields)


async def mailbox(store, address: str = A) -> list[int]:
    return list(map(int, await store.transport.command("read", "LRANGE", f"{actors.PREFIX}box:{address}", 0, -1)))


async def make_due(store, member: str) -> None:
    await store.transport.command("expire", "ZADD", f"{actors.PREFIX}wakeups:s", "XX", 0, member)


async def crash(store, worker: str) -> None:
    """Let a worker's lease expire, and let another worker notice it."""
    await store.transport.command("expire", "UNLINK", f"{actors.PREFIX}lease:{worker}")
    await make_due(store, f"worker {worker}")
    await ActorStore(store).step(step("observer", 0, 1, slots=0))


async def test_repeated_batch_is_appended_once(store):
    await ActorStore(store).post(batch(1))
    await ActorStore(store).post(batch(1))
    await ActorStore(store).post_queued("s", batch(1))
    assert await mailbox(store) == [1]


async def test_batch_waits_for_its_predecessor(store):
    await ActorStore(store).post_queued("s", batch(3, after=2))
    await ActorStore(store).post_queued("s", batch(2, after=1))
    assert (await ActorStore(store).post(batch(4, after=3))).status == "early"
    assert await mailbox(store) == []
    await ActorStore(store).post_queued("s", batch(1))
    assert await mailbox(store) == [1, 2, 3]


async def test_missing_batch_is_skipped_but_still_accepted_once(store):
    await ActorStore(store).post_queued("s", batch(2, after=1))
    await make_due(store, "sender sender")
    assert (await ActorStore(store).step(step("w", 0, 1, slots=0))).gaps == 1
    for number in (1, 1, 2):
        await ActorStore(store).post_queued("s", batch(number))
    assert await mailbox(store) == [2, 1]


async def test_repeated_step_returns_its_claims_and_commits_once(store):
    await ActorStore(store).post(batch(1))
    await ActorStore(store).step(step("w", 0, 1))
    commit = step("w", 1, 2, TurnReport(A, done=1, tells=[(B, "7")], is_released=True))
    first, second = await ActorStore(store).step(commit), await ActorStore(store).step(commit)
    assert first.claims == second.claims == [(B.encode(), b"", b"", 0, [b"7"], 0)]
    assert await mailbox(store, B) == [7]


async def test_evicted_worker_cannot_commit(store):
    await ActorStore(store).post(batch(1))
    await ActorStore(store).step(step("w", 0, 1))
    await crash(store, "w")
    with pytest.raises(LeaseLost):
        await ActorStore(store).step(step("w", 1, 2, TurnReport(A, done=1, is_released=True)))
    assert await mailbox(store) == [1]


async def test_message_to_itself_makes_an_actor_ready_once(store):
    await ActorStore(store).post(batch(1))
    await ActorStore(store).step(step("w", 0, 1))
    stepped = await ActorStore(store).step(step("w", 1, 2, TurnReport(A, done=1, tells=[(A, "2")], is_released=True)))
    assert [claim.bodies for claim in stepped.claims] == [[b"2"]]


async def test_suspects_are_claimed_in_small_groups_with_one_message_each(store):
    for number, address in enumerate((A, A, B, "s/T/c"), 1):
        await ActorStore(store).post(batch(number, address=address))
    claimed = []
    for worker in "uvw":
        claimed.append([len(claim.bodies) for claim in (await ActorStore(store).step(step(worker, 0, 1))).claims])
        await crash(store, worker)
    assert claimed == [[2, 1, 1], [1, 1, 1], [1, 1]]


async def test_worker_that_returns_withdraws_its_crash(store):
    await ActorStore(store).post(batch(1))
    await ActorStore(store).step(step("w", 0, 1))
    await crash(store, "w")
    [claim] = (await ActorStore(store).step(step("x", 0, 1, former=["w"], pardoned=[A]))).claims
    assert claim.crashes == 0


async def test_suspect_is_claimed_after_all_its_crashes_are_withdrawn(store):
    await ActorStore(store).post(batch(1))
    for worker in "uv":
        await ActorStore(store).step(step(worker, 0, 1))
        await crash(store, worker)
    for worker in "uv":
        await ActorStore(store).step(replace(step("x", 0, 1, former=[worker], pardoned=[A]), suspect_slots=0))
    [claim] = (await ActorStore(store).step(step("y", 0, 1))).claims
    assert claim.crashes == 0


async def crash_three_times(store) -> None:
    await ActorStore(store).post(batch(1))
    for worker in "tuv":
        await ActorStore(store).step(step(worker, 0, 1))
        await crash(store, worker)


async def test_only_an_isolated_worker_claims_a_suspect_before_its_last_crash(store):
    await crash_three_times(store)
    stepped = await ActorStore(store).step(step("w", 0, 1))
    assert (stepped.claims, stepped.needs_isolation) == ([], True)
    [claim] = (await ActorStore(store).step(step("w", 0, 2, is_isolated=True))).claims
    assert (claim.address, claim.crashes) == (A.encode(), 3)


async def test_suspect_that_survives_is_retried_without_isolation(store):
    await crash_three_times(store)
    await ActorStore(store).step(step("w", 0, 1, is_isolated=True))
    failed = TurnReport(A, problem='{"attempts":1}', is_released=True)
    [claim] = (await ActorStore(store).step(step("w", 1, 2, failed))).claims
    assert claim.crashes == 2


async def test_full_class_still_has_its_outboxes_claimed(store):
    await ActorStore(store).post(batch(1))
    await ActorStore(store).step(step("w", 0, 1))
    report = TurnReport(A, done=1, tells=[(B, "2"), ("s/T/$outbox.1", "3")], is_released=True)
    [claim] = (await ActorStore(store).step(step("w", 1, 2, report, class_slots=[0], outbox_slots=1))).claims
    assert claim.address == b"s/T/$outbox.1"


async def test_record_of_a_sender_counts_toward_the_budget_once(store):
    for number in (1, 2):
        await ActorStore(store).post(batch(number))
    assert (await store.budget.usage()).kinds["idempotency_keys"] == actors.SENDER_BYTES


@pytest.mark.expensive
async def test_one_step_makes_thousands_of_actors_ready_in_order(store):
    await ActorStore(store).post(batch(1))
    await ActorStore(store).step(step("w", 0, 1))
    tells = [(f"s/T/{number}", "1") for number in range(9000)]
    await ActorStore(store).step(step("w", 1, 2, TurnReport(A, done=1, tells=tells, is_released=True), slots=0))
    ready = await store.transport.command("read", "LRANGE", f"{actors.PREFIX}ready:s/T", 0, -1)
    assert ready == [address.encode() for address, _ in tells]


async def test_idempotency_key_is_counted_before_its_turn(store):
    await ActorStore(store).post(Batch("sender", 1, 0, [(A, "1", "key")]))
    assert (await store.budget.usage()).kinds["idempotency_keys"] > actors.SENDER_BYTES


async def test_only_small_replies_are_kept_when_keys_reach_their_share(store):
    await ActorStore(store).post(Batch("sender", 1, 0, [(A, "1", "small"), (A, "2", "large")]))
    await ActorStore(store).step(step("w", 0, 1))
    share = (await store.budget.usage()).limits["idempotency_keys"]
    await store.transport.command("fill", "HINCRBY", "fog:budget:usage", "idempotency_keys", round(1.2 * share))
    assert await ActorStore(store).post(Batch("sender", 2, 0, [(A, "3", "new")])) == ("keys_full", {"new"})
    replies = [("small", "x"), ("large", "x" * 1000)]
    await ActorStore(store).step(step("w", 1, 2, TurnReport(A, done=2, replies=replies, is_released=True)))
    assert await ActorStore(store).kept_replies(["small", "large"]) == {
        "small": b"x",
        "large": actors.NOT_KEPT.encode(),
    }


async def pause(store, problem: str, record: str = "") -> None:
    """Pause both actors for an hour."""
    for number, address in enumerate((A, B), 1):
        await ActorStore(store).post(batch(number, address=address))
    await ActorStore(store).step(step("old", 0, 1))
    reports = (
        TurnReport(each, record=record, problem=problem, is_released=True, pause_ms=3_600_000) for each in (A, B)
    )
    await ActorStore(store).step(step("old", 1, 2, *reports))


async def test_only_one_worker_claims_an_offered_actor(store):
    await pause(store, BLOCKED)
    [claim] = (await ActorStore(store).step(step("v", 0, 1, wanted=[A]))).claims
    assert 0 < claim.early_ms <= 3_600_000
    assert (await ActorStore(store).step(step("w", 0, 1, wanted=[A]))).claims == []


async def test_outdated_offer_does_not_shorten_a_retry_delay(store):
    await pause(store, '{"attempts":1}')
    assert (await ActorStore(store).step(step("w", 0, 1, wanted=[A]))).claims == []


async def test_offered_suspect_needs_a_slot_for_suspects(store):
    await pause(store, BLOCKED)
    await store.transport.command("crash", "HSET", f"{actors.PREFIX}crashes:s", A, actors.SUSPECT_CRASHES)
    assert (await ActorStore(store).step(replace(step("v", 0, 1, wanted=[A]), suspect_slots=0))).claims == []
    [claim] = (await ActorStore(store).step(step("w", 0, 1, wanted=[A]))).claims
    assert claim.address == A.encode()


async def test_large_offered_actors_leave_capacity_for_ready_ones(store):
    await pause(store, BLOCKED, record="x" * (actors.STEP_BYTES // 2))
    await ActorStore(store).post(batch(3, address="s/T/c"))
    stepped = await ActorStore(store).step(step("w", 0, 1, wanted=[A, B]))
    assert (stepped.checked, [claim.address for claim in stepped.claims]) == (1, [A.encode(), b"s/T/c"])


async def next_wakeup(notifications) -> ActorsReady:
    with anyio.fail_after(30):
        return json.decode(await anext(notifications), type=ActorsReady)


async def test_message_wakes_one_idle_worker_and_delays_the_others(store):
    for worker in ("v", "w"):
        await ActorStore(store).step(step(worker, 0, 1))
    async with store.listen(wake_channel("s"), worker_channel("s", "v"), worker_channel("s", "w")) as notifications:
        await ActorStore(store).post(batch(1))
        await store.notify(wake_channel("s"), '{"offers":[["last","",0]]}')
        wakeups = [await next_wakeup(notifications) for _ in range(3)]
    assert wakeups == [ActorsReady(), ActorsReady(is_backup=True), ActorsReady([Offer("last", "", 0)])]


async def test_wakeup_skips_disconnected_workers_and_workers_without_slots(store):
    await ActorStore(store).step(step("a-gone", 0, 1))
    await ActorStore(store).step(step("b-full", 0, 1))
    await ActorStore(store).step(step("b-full", 0, 2, class_slots=[0]))
    await ActorStore(store).step(step("c-idle", 0, 1))
    async with store.listen(worker_channel("s", "b-full")), store.listen(worker_channel("s", "c-idle")) as idle:
        await ActorStore(store).post(batch(1))
        assert await next_wakeup(idle) == ActorsReady()


async def test_full_worker_wakes_another_if_ready_actors_remain(store):
    await ActorStore(store).post(batch(1))
    await ActorStore(store).post(batch(2, after=1, address=B))
    await store.transport.command("list", "ZADD", f"{actors.PREFIX}idle:s/T", 0, "w")
    async with store.listen(worker_channel("s", "w")) as notifications:
        await ActorStore(store).step(step("v", 0, 1, slots=1))
        assert await next_wakeup(notifications) == ActorsReady()


async def test_all_workers_are_woken_if_none_is_listed_as_idle(store):
    async with store.listen(wake_channel("s")) as notifications:
        await ActorStore(store).post(batch(1))
        assert await next_wakeup(notifications) == ActorsReady()
