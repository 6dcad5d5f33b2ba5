"""Example-based and property-based tests for choosing the next task."""

from itertools import pairwise

import pytest
from hypothesis import given
from hypothesis import strategies as st

from fogactors.tasks.executor.policy import PASSES, FairnessState, Source, choose, reserve, should_help, sources
from fogactors.tasks.tiers import Amount, Tier, Tiers

TIERS = Tiers((Tier("light", 0.5, 512, 4), Tier("medium", 0.75, 768, 2), Tier("heavy", 1.0, 1024, 2)))
ORDER = sources(TIERS, "heavy")
OWN = ORDER[:3]
HIGH, NORMAL, LOW = OWN
SMALL, ALL = Amount(0.1, 1), Amount(1.0, 1024)


def starts(heads, n, *, free=ALL, every=10, turn=None):
    """Return the sources of the next `n` starts while nothing else changes."""
    turn, chosen = turn or FairnessState(), []
    for _ in range(n):
        source, turn = choose(free, heads, ORDER, turn, every)
        chosen.append(source)
    return chosen


def test_sources_sort_by_ownership_then_priority_then_largest_tier():
    assert [f"{source.tier} {source.priority}" for source in ORDER] == [
        "heavy high",
        "heavy normal",
        "heavy low",
        "medium high",
        "light high",
        "medium normal",
        "light normal",
        "medium low",
        "light low",
    ]
    assert {source.tier for source in sources(TIERS, "light")} == {"light"}


@pytest.mark.parametrize(
    ("waiting", "first"),
    [
        (ORDER, HIGH),
        ((NORMAL, LOW), NORMAL),
        ((LOW, Source("light", "high")), LOW),
        ((Source("light", "high"), Source("medium", "normal")), Source("light", "high")),
        ((), None),
    ],
)
def test_own_tier_and_high_priority_tasks_start_first(waiting, first):
    assert starts(dict.fromkeys(waiting, SMALL), 1) == [first]


def test_every_tenth_slot_goes_to_low_priority_under_high_load():
    assert starts({HIGH: SMALL, LOW: SMALL}, 30) == ([HIGH] * 9 + [LOW]) * 3


def test_every_priority_starts_under_strictest_fairness_setting():
    assert set(starts(dict.fromkeys(OWN, SMALL), 6, every=2)) == set(OWN)


def test_large_task_blocks_others_after_being_overtaken_repeatedly():
    heads = {HIGH: ALL, NORMAL: SMALL}
    half = Amount(0.5, 512)
    turn, chosen = FairnessState(), []
    for _ in range(PASSES + 3):
        source, turn = choose(half, heads, ORDER, turn, 10)
        chosen.append(source)
    assert chosen == [NORMAL] * PASSES + [None] * 3
    assert choose(ALL, heads, ORDER, turn, 10)[0] == HIGH


def test_fairness_guarantee_does_not_bypass_blocked_task():
    turn = FairnessState({LOW: 50}, {HIGH: PASSES})
    assert choose(Amount(0.5, 512), {HIGH: ALL, LOW: SMALL}, ORDER, turn, 10)[0] is None


def test_other_tier_tasks_overtake_large_task_only_up_to_limit():
    light = Source("light", "low")
    assert starts_of(light, {NORMAL: ALL, light: SMALL}, Amount(0.5, 512), 40) == PASSES


def test_own_tier_tasks_do_not_wait_for_other_tier_tasks():
    turn = FairnessState(passed={Source("light", "high"): PASSES})
    assert choose(SMALL, {LOW: SMALL, Source("light", "high"): ALL}, ORDER, turn, 10)[0] == LOW


def test_tasks_from_own_tier_do_not_count_as_overtaking_other_tiers():
    big, small = Source("light", "high"), Source("light", "low")
    turn = FairnessState()
    for _ in range(PASSES * 2):
        source, turn = choose(SMALL, {NORMAL: SMALL, big: ALL}, ORDER, turn, 10)
        assert source == NORMAL
    assert choose(SMALL, {big: ALL, small: SMALL}, ORDER, turn, 10)[0] == small


def starts_of(source, heads, free, n):
    turn, count = FairnessState(), 0
    for _ in range(n):
        chosen, turn = choose(free, heads, ORDER, turn, 10)
        count += chosen == source
    return count


# -- properties

amounts = st.builds(Amount, st.sampled_from([0.1, 0.25, 0.5, 1.0]), st.sampled_from([1, 256, 512, 1024]))
situations = st.lists(st.tuples(amounts, st.dictionaries(st.sampled_from(ORDER), amounts)), min_size=1, max_size=60)


@given(situations, st.integers(2, 12))
def test_chosen_task_is_queued_fits_and_prefers_own_tier(situations, every):
    turn = FairnessState()
    for free, heads in situations:
        source, turn = choose(free, heads, ORDER, turn, every)
        if source is None:
            continue
        assert free.fits(heads[source])
        if source.tier != "heavy":
            assert not any(free.fits(heads[own]) for own in OWN if own in heads)


@given(situations, st.integers(2, 12))
def test_task_that_fits_starts_unless_another_is_starving(situations, every):
    turn = FairnessState()
    for free, heads in situations:
        source, after = choose(free, heads, ORDER, turn, every)
        if source is None and any(map(free.fits, heads.values())):
            assert any(turn.passed.get(each, 0) >= PASSES and not free.fits(heads[each]) for each in heads)
        turn = after


@given(st.sets(st.sampled_from(OWN), min_size=1), st.integers(2, 12), st.data())
def test_every_waiting_queue_is_served_within_fairness_bound(waiting, every, data):
    """Sources of the same kind that have waited longer go first, so each other source can add one start to the wait."""
    helped = data.draw(st.booleans())
    heads = dict.fromkeys(([Source("light", source.priority) for source in waiting] if helped else waiting), SMALL)
    chosen = starts(heads, 10 * (every + len(heads)), every=every)
    for source in heads:
        times = [-1, *(n for n, each in enumerate(chosen) if each == source), len(chosen)]
        gaps = [later - earlier - 1 for earlier, later in pairwise(times)]
        assert max(gaps) <= every - 1 + len(heads) - 1


@given(st.lists(st.tuples(st.sets(st.sampled_from(OWN)), st.booleans()), max_size=80), st.integers(2, 12))
def test_oversized_task_is_overtaken_only_up_to_limit(moments, every):
    """One task is temporarily too large to start while other tasks start and finish."""
    turn, passed = FairnessState(), 0
    for others, small_helps in moments:
        heads = dict.fromkeys(others - {NORMAL}, SMALL) | {NORMAL: ALL}
        if small_helps:
            heads[Source("light", "high")] = SMALL
        source, turn = choose(Amount(0.5, 512), heads, ORDER, turn, every)
        passed += source is not None
    assert passed <= PASSES
    assert choose(ALL, {NORMAL: ALL}, ORDER, turn, every)[0] == NORMAL


# -- helping


@pytest.mark.parametrize(
    ("now", "helping", "free_since", "held_since", "wanted"),
    [
        (10.0, False, None, None, False),
        (10.0, False, 9.9, None, False),
        (10.0, False, 9.7, None, True),
        (10.0, True, None, None, True),
        (10.0, True, None, 9.5, True),
        (10.0, True, None, 9.0, False),
        (10.0, True, 9.0, 8.0, False),
    ],
)
def test_helping_starts_when_idle_and_stops_after_grace_period(now, helping, free_since, held_since, wanted):
    assert should_help(now, helping, free_since, held_since, after_s=0.25, grace_s=1.0) is wanted


@pytest.mark.parametrize(("per_s", "held"), [(0, 1), (10, 1), (1_000, 50), (1_000_000, 300)])
def test_reserve_scales_with_throughput_within_bounds(per_s, held):
    assert reserve(per_s, least=1) == held
    assert reserve(per_s, least=400) == 400
