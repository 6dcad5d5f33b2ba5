"""Unit tests for accepting and ignoring offers. `test_guarantees.py` covers handoffs between real workers."""

import pytest

from fogactors.actors import handoff
from fogactors.actors.handoff import Handoff

A = "s/T/a"


def offer(worker: Handoff, message_id: str) -> str:
    worker.offer(A, message_id)
    return worker.take_notification()


def test_worker_ignores_offers_only_for_messages_it_has_tried():
    first, second = Handoff({"s/T"}), Handoff({"s/T"})
    assert second.receive(offer(first, "1"))
    assert not first.receive(offer(second, "1"))
    assert first.receive(offer(second, "2"))
    assert first.take_wanted(10) == [A]


def test_record_of_tried_messages_expires(monkeypatch):
    monkeypatch.setattr(handoff, "FORGET_S", 0)
    worker = Handoff({"s/T"})
    assert worker.receive(offer(worker, "1"))


@pytest.mark.parametrize("notification", ['[["s/Other/a","1"]]', '[["","1"]]', "[1]", "{"])
def test_foreign_and_malformed_offers_are_ignored(notification):
    assert not Handoff({"s/T"}).receive(notification)
