from collections.abc import Iterator

import pytest

from fogactors.roles.dlq import reaper as dlq_reaper
from fogactors.store import breaker
from fogactors.tasks.client import submitter as client
from fogactors.tasks.executor import actor, cancellations
from tests.tasks import fog_tasks


@pytest.fixture(autouse=True)
def in_a_hurry(monkeypatch: pytest.MonkeyPatch) -> None:
    """Shorten waits of a second, which only make the tests slow."""
    monkeypatch.setattr(client, "POLL_S", 0.1)
    monkeypatch.setattr(dlq_reaper, "LATER_S", 0.1)
    monkeypatch.setattr(breaker, "STORE_TIMEOUT_S", 0.2)
    monkeypatch.setattr(breaker, "ASK_AGAIN_S", 0.1)
    monkeypatch.setattr(cancellations, "LOAD_TIMEOUT_S", 0.2)
    monkeypatch.setattr(cancellations, "LOAD_TIMEOUT_S", 0.2)
    monkeypatch.setattr(cancellations, "LOAD_ALL_S", 0.2)
    monkeypatch.setattr(cancellations, "LATER_S", 0.1)
    monkeypatch.setattr(actor, "TICK_S", 0.1)


@pytest.fixture(autouse=True)
def forget() -> Iterator[None]:
    """Forget what the tasks of the last test did, and release its threads."""
    fog_tasks.forget()
    yield
    fog_tasks.forget()
