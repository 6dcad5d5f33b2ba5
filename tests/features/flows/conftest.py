import pytest

from tests.features.flows.shop import failures, outcomes, seen
from tests.store.conftest import harness, other, store
from tests.tasks.conftest import forget

__all__ = ["forget", "harness", "other", "store"]  # fixtures


@pytest.fixture(autouse=True)
def clear_seen():
    seen.clear()
    failures.clear()
    outcomes.clear()
