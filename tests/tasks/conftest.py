from collections.abc import Iterator

import pytest

from tests.tasks import fog_tasks


@pytest.fixture(autouse=True)
def forget() -> Iterator[None]:
    """Reset the state recorded by the previous test's tasks, and unblock their threads."""
    fog_tasks.forget()
    yield
    fog_tasks.forget()
