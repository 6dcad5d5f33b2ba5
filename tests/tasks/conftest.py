from collections.abc import Iterator

import pytest

from tests.tasks import fog_tasks


@pytest.fixture(autouse=True)
def forget() -> Iterator[None]:
    """Forget what the tasks of the last test did, and release its threads."""
    fog_tasks.forget()
    yield
    fog_tasks.forget()
