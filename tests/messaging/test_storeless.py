"""The placeholder that a task queue uses when no store is configured."""

from datetime import UTC, datetime

import pytest

from fogactors.messages import TaskResult
from fogactors.store.connect import Storeless


@pytest.mark.asyncio
async def test_results_are_accepted_but_not_kept():
    store = Storeless("work")
    result = TaskResult(task_id="a", name="work", state="succeeded", finished=datetime.now(UTC))
    assert await store.record_new([result]) == []
    assert await store.record(result) == "recorded"
    assert await store.result("a") is None
