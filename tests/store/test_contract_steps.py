"""The contract of every store: task steps."""

import pytest

pytestmark = pytest.mark.asyncio


async def test_first_value_stored_for_a_step_is_never_overwritten(store, other):
    assert await store.steps.put("a", "charge", '"5 €"', 60) == '"5 €"'
    assert await other.steps.put("a", "charge", "null", 60) == '"5 €"'
    assert await other.steps.get("a", "charge") == '"5 €"'


async def test_step_is_keyed_by_task_and_name(store):
    await store.steps.put("a", "charge", "null", 60)
    assert await store.steps.get("a", "ship") is None
    assert await store.steps.get("b", "charge") is None


async def test_steps_of_one_task_expire_together(store, harness):
    for task_id in "abc":
        await store.steps.put(task_id, "charge", "1", 60)
    await store.steps.put("a", "ship", "2", 0.05)
    await store.steps.expire("b", 0.05)
    await harness.advance(0.1)
    assert [await store.steps.get(task_id, "charge") for task_id in "abc"] == [None, None, "1"]
