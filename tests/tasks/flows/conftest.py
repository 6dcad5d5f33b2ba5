import pytest

from tests.tasks.flows.shop import failures, seen


@pytest.fixture(autouse=True)
def clear_seen():
    seen.clear()
    failures.clear()
