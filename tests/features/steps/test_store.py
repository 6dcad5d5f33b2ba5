"""The contract of every store: task steps."""

import pytest

from fogactors.features.steps.store import StepStore

pytestmark = pytest.mark.asyncio


async def test_first_value_stored_for_a_step_is_never_overwritten(store, other):
    assert await StepStore(store).put("a", "charge", '"5 €"', 60) == '"5 €"'
    assert await StepStore(other).put("a", "charge", "null", 60) == '"5 €"'
    assert await StepStore(other).get("a", "charge") == '"5 €"'


async def test_step_is_keyed_by_task_and_name(store):
    await StepStore(store).put("a", "charge", "null", 60)
    assert await StepStore(store).get("a", "ship") is None
    assert await StepStore(store).get("b", "charge") is None


async def test_steps_of_one_task_expire_together(store, harness):
    for task_id in "abc":
        await StepStore(store).put(task_id, "charge", "1", 60)
    await StepStore(store).put("a", "ship", "2", 0.05)
    await StepStore(store).expire("b", 0.05)
    await harness.advance(0.1)
    assert [await StepStore(store).get(task_id, "charge") for task_id in "abc"] == [None, None, "1"]
