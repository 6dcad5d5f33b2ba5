"""The placeholder that a task queue uses when no store is configured."""

from datetime import UTC, datetime

import pytest

from fogactors.embedded.storeless import Storeless
from fogactors.wire.messages import TaskResult


@pytest.mark.asyncio
async def test_storeless_backend_accepts_results_but_does_not_keep_them():
    store = Storeless("work")
    result = TaskResult(task_id="a", name="work", state="succeeded", finished=datetime.now(UTC))
    assert await store.record_new([result]) == []
    assert await store.record(result) == "recorded"
    assert await store.result("a") is None
