"""Tests that dead-letter cycles are detected without false positives."""

from __future__ import annotations

import pytest

from fogactors.wire import Binding, Exchange, Policy, Queue, Topology, fog_topology
from fogactors.wire.cycles import dead_letter_cycles

DLX, WORK = Exchange("x", "topic"), Exchange("in", "topic")
LIMITED = Policy(dead_letter_exchange="x", delivery_limit=3)
BY_HAND = Policy(dead_letter_exchange="x")
WAIT = Policy(message_ttl_ms=1000, dead_letter_exchange="", dead_letter_routing_key="work")


def cycles_of(
    policy: Policy, wait: Policy = WAIT, *, key: str = "#", arrives: str = "a.b", kind: str = "topic"
) -> list[tuple[str, ...]]:
    return dead_letter_cycles(
        Topology(
            (Exchange("x", kind), WORK),
            (Queue("work", policy=policy), Queue("wait", policy=wait), Queue("rest")),
            (Binding("in", arrives, "work"), Binding("x", key, "wait"), Binding("x", "#", "rest")),
        )
    )


def test_builtin_topology_has_no_cycle():
    assert dead_letter_cycles(fog_topology()) == []


@pytest.mark.parametrize(
    "policy",
    [
        LIMITED,
        Policy(dead_letter_exchange="x", message_ttl_ms=5),
        Policy(dead_letter_exchange="x", max_length=5),
        Policy(dead_letter_exchange="x", max_length=5, overflow="drop-head"),
    ],
)
def test_dead_lettering_by_broker_policy_is_detected_as_cycle(policy):
    assert ("work", "wait", "work") in cycles_of(policy)


def test_rejections_through_delay_queue_create_no_cycle():
    assert cycles_of(BY_HAND) == []
    assert cycles_of(Policy(dead_letter_exchange="x", max_length=5, overflow="reject-publish")) == []


def test_cycle_search_stops_at_queue_without_dead_letter_exchange():
    assert cycles_of(LIMITED, Policy()) == []


@pytest.mark.parametrize(
    ("key", "arrives", "found"),
    [
        ("a.b", "a.b", True),
        ("a.c", "a.b", False),
        ("a.*", "a.b", True),
        ("*.b", "a.*", True),
        ("*.c", "a.b", False),
        ("#.b", "a.#", True),
        ("a.#.c", "a.#", True),
        ("a.#.c.#", "b.#", False),
        ("*.*.*", "a.b", False),
        ("#", "#", True),
        ("a.b.c", "a.*", False),
        ("work", "a.b", True),  # after a delay the routing key is the queue's name
    ],
)
def test_topic_exchange_connects_only_overlapping_keys(key, arrives, found):
    assert bool(cycles_of(LIMITED, key=key, arrives=arrives)) is found


def test_dead_letter_routing_key_replaces_original():
    assert cycles_of(Policy(dead_letter_exchange="x", dead_letter_routing_key="a.c", delivery_limit=1), key="a.b") == []
    assert cycles_of(Policy(dead_letter_exchange="x", dead_letter_routing_key="a.b", delivery_limit=1), key="a.b")


def test_direct_and_fanout_exchanges_are_followed():
    assert cycles_of(LIMITED, key="a.*", kind="direct") == []
    assert cycles_of(LIMITED, key="a.b", kind="direct")
    assert cycles_of(LIMITED, key="", kind="fanout")


def test_queue_that_dead_letters_to_itself_forms_a_cycle():
    itself = Queue("q", policy=BY_HAND)
    assert dead_letter_cycles(Topology((DLX,), (itself,), (Binding("x", "#", "q"),))) == [("q", "q")]


def test_cycle_can_span_multiple_queues():
    hop = {
        name: Policy(message_ttl_ms=1, dead_letter_exchange="", dead_letter_routing_key=to)
        for name, to in ("ab", "bc", "ca")
    }
    queues = tuple(Queue(name, policy=policy) for name, policy in hop.items())
    assert ("a", "b", "c", "a") in dead_letter_cycles(Topology(queues=queues))
    assert dead_letter_cycles(Topology(queues=queues[:2])) == []
