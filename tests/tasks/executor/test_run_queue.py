"""The run queue never exceeds its tier's capacity and eventually releases all resources."""

from hypothesis import given
from hypothesis import strategies as st

from fogactors.tasks.executor.budget import MemoryBudget
from fogactors.tasks.executor.policy import sources
from fogactors.tasks.executor.run_queue import RunQueue
from fogactors.tasks.tiers import Amount, Tier, Tiers

TIERS = Tiers((Tier("light", 0.3, 333, 3), Tier("heavy", 0.7, 1000, 7)))
SOURCES = sources(TIERS, "heavy")


class Task:
    def __init__(self, source, amount, since=0.0):
        self.source, self.amount, self.since = source, amount, since
        self.woken = None


def task(source=SOURCES[0], amount=None, since=0.0):
    return Task(source, amount or TIERS.get(source.tier).share, since)


amounts = st.builds(Amount, st.sampled_from([0.1, 0.3, 0.7, 0.05]), st.sampled_from([1, 333, 1000]))
steps = st.one_of(
    st.tuples(st.just("put"), st.sampled_from(SOURCES), amounts),
    st.tuples(st.sampled_from(["start", "start", "end", "abandon", "pull"]), st.integers(0, 20), st.none()),
)


@given(st.lists(steps, min_size=20, max_size=120))
def test_free_and_used_shares_sum_to_tier_capacity(script):
    queue, running, abandoned = RunQueue(TIERS, "heavy", 10), [], []
    size = TIERS.get("heavy").size
    for what, which, amount in script:
        if what == "put":
            queue.put(task(which, amount))
        elif what == "start":
            running += iter(queue.start, None)
        elif what == "pull":
            queue.pull(queue.is_helped)
        elif running:
            ended = running.pop(which % len(running))
            queue.finished(ended)
            if what == "abandon":
                abandoned.append(ended)
            else:
                queue.release(ended)
                queue.release(ended)
        taken = sum((each.amount for each in running + abandoned), Amount(0, 0))
        assert size.fits(taken)
        assert abs(queue.free.cpu + taken.cpu - size.cpu) < 1e-9
        assert abs(queue.free.memory_mb + taken.memory_mb - size.memory_mb) < 1e-6
        assert queue.running == frozenset(running)
    for each in running + abandoned:
        queue.finished(each)
        queue.release(each)
    assert queue.free == size


def test_releasing_capacity_twice_counts_once():
    queue = RunQueue(TIERS, "heavy", 10)
    for _ in range(2):
        queue.put(task())
    first, second = queue.start(), queue.start()
    for _ in range(2):
        queue.finished(first)
        queue.release(first)
    assert queue.free == TIERS.get("heavy").size - second.amount


def test_task_that_finishes_while_resuming_reserves_no_capacity():
    queue, told = RunQueue(TIERS, "heavy", 10), []
    queue.put(task(amount=TIERS.get("heavy").size))
    parent = queue.start()
    queue.release(parent)
    queue.put(task(amount=TIERS.get("heavy").size))
    other = queue.start()
    queue.resume(parent, lambda: told.append("parent"))
    assert not queue.resume_suspended()
    queue.release(parent)
    assert told == ["parent"]
    queue.release(other)
    assert queue.resume_suspended()
    assert queue.free == TIERS.get("heavy").size


def test_rounding_errors_do_not_change_capacity():
    queue = RunQueue(TIERS, "heavy", 10)
    for _ in range(500):
        started = []
        for amount in (0.1, 0.3, 0.2, 0.05):
            queue.put(task(amount=Amount(amount, 1000 * amount / 7)))
            started.append(queue.start())
        assert None not in started
        for each in started:
            queue.finished(each)
            queue.release(each)
    assert queue.free == TIERS.get("heavy").size


def test_queue_has_no_capacity_while_task_waits_or_tier_is_full():
    queue = RunQueue(TIERS, "heavy", 10)
    assert queue.has_capacity
    queue.put(task(amount=TIERS.get("heavy").size))
    assert not queue.has_capacity
    started = queue.start()
    assert not queue.has_capacity
    queue.finished(started)
    assert not queue.has_capacity
    queue.release(started)
    assert queue.has_capacity


def test_helped_since_is_arrival_time_of_oldest_helped_task():
    queue = RunQueue(TIERS, "heavy", 10)
    assert queue.helped_since is None
    for source, since in ((SOURCES[0], 1.0), (SOURCES[3], 3.0), (SOURCES[4], 2.0), (SOURCES[4], 4.0)):
        queue.put(task(source, since=since))
    assert queue.helped_since == 2.0
    assert [each.since for each in queue.pull(queue.is_helped)] == [3.0, 2.0, 4.0]
    assert queue.helped_since is None
    assert queue.waiting == 1


def test_load_counts_running_and_waiting_tasks():
    queue = RunQueue(TIERS, "heavy", 10)
    for _ in range(3):
        queue.put(task())
    queue.start()
    load = queue.load(helping=True, unrecorded=0)
    assert (load.running, load.waiting, load.helping, load.size) == (1, 2, True, TIERS.get("heavy").size)


def test_two_executors_share_node_memory_without_starvation():
    woken = []
    budget = MemoryBudget(1000)
    light = RunQueue(TIERS, "light", 10, budget.claimant(lambda: woken.append("light")))
    heavy = RunQueue(TIERS, "heavy", 10, budget.claimant(lambda: woken.append("heavy")))
    small, large = Amount(0.1, 100), Amount(0.1, 950)
    for _ in range(3):
        light.put(task(sources(TIERS, "light")[0], small))
    heavy.put(task(SOURCES[0], large))
    first = light.start()
    assert heavy.start() is None  # It needs 950 MiB, but only 900 MiB are free.
    assert light.start() is None  # A later task does not overtake the waiting task.
    light.finished(first)
    light.release(first)
    assert woken == ["heavy"]
    assert heavy.start() is not None
    assert light.start() is None
    assert light.free.memory_mb == 333  # It was limited by the node's memory, not the tier's.


def test_removed_task_does_not_block_memory_budget():
    budget = MemoryBudget(1000)
    light = RunQueue(TIERS, "light", 10, budget.claimant(lambda: None))
    heavy = RunQueue(TIERS, "heavy", 10, budget.claimant(lambda: None))
    light.put(task(sources(TIERS, "light")[0], Amount(0.1, 300)))
    assert light.start() is not None
    heavy.put(task(SOURCES[0], Amount(0.1, 1000)))
    assert heavy.start() is None
    light.put(task(sources(TIERS, "light")[0], Amount(0.1, 30)))
    assert light.start() is None
    heavy.put(kept := task(SOURCES[0], Amount(0.1, 10)))
    heavy.pull(lambda held: held is not kept)  # No task starts on this queue in the meantime.
    assert light.start() is not None


def test_low_priority_task_waits_briefly_if_higher_priority_task_is_expected():
    high, normal, low = SOURCES[:3]
    queue, awaited = RunQueue(TIERS, "heavy", 3), {normal: 0.5}
    queue.expected_s = lambda source: awaited.get(source, 0.0)
    first, second, third = task(low), task(low), task(low)
    for each in (first, second, third):
        queue.put(each)
    assert queue.start() is None
    assert queue.deferred_s == 0.5
    queue.put(up := task(high))  # This task outranks both priorities, so it is not deferred.
    assert queue.start() is up
    assert queue.deferred_s == 0
    queue.put(middle := task(normal))  # The expected delivery arrives.
    assert queue.start() is middle
    # The first task has been overtaken twice, so it starts even though another delivery is expected.
    assert queue.start() is first
    assert queue.start() is None
    awaited.clear()
    assert [queue.start(), queue.start()] == [second, third]
