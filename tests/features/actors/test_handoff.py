"""Unit tests for accepting and ignoring offers. `test_guarantees.py` covers handoffs between real workers."""

import pytest
from msgspec import json

from fogactors.features.actors import handoff
from fogactors.features.actors.handoff import ActorsReady, Handoff, Offer

A = "s/T/a"


def offer(worker: Handoff, message_id: str, waited_s: float = 1, *, is_incompatible: bool = False) -> str:
    worker.offer(Offer(A, message_id, waited_s), is_incompatible=is_incompatible)
    return json.decode(worker.take_notification(), type=ActorsReady).offers


def test_worker_ignores_offers_only_for_messages_it_has_tried():
    first, second = Handoff({"s/T"}), Handoff({"s/T"})
    assert second.receive(offer(first, "1"))
    assert not first.receive(offer(second, "1"))
    assert first.receive(offer(second, "2"))
    assert first.take_wanted(10) == [A]


@pytest.mark.parametrize("is_incompatible", [False, True])
def test_only_a_compatible_worker_accepts_again_after_a_pause(is_incompatible):
    first, second = Handoff({"s/T"}), Handoff({"s/T"})
    offer(first, "1", is_incompatible=is_incompatible)
    assert first.receive(offer(second, "1", waited_s=2)) != is_incompatible


@pytest.mark.parametrize(("elapsed_s", "accepts"), [(120, False), (handoff.FORGET_S + 1, True)])
def test_record_of_tried_messages_outlasts_slow_attempts(monkeypatch, elapsed_s, accepts):
    worker, later = Handoff({"s/T"}), handoff.monotonic() + elapsed_s
    notification = offer(worker, "1")
    monkeypatch.setattr(handoff, "monotonic", lambda: later)
    worker.take_notification()
    assert worker.receive(notification) == accepts


@pytest.mark.parametrize("address", ["s/Other/a", ""])
def test_foreign_offers_are_ignored(address):
    assert not Handoff({"s/T"}).receive([Offer(address, "1", 1)])
