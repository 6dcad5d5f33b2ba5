"""Submissions that are validated first and sent later, as `submit_on_commit` does with a transaction."""

from collections.abc import Iterator

import pytest

from fogactors import Flow, Service, chain, gather
from fogactors.embedded.broker.registry import embedded_broker
from fogactors.errors import NoTierFits, QueueFull, TaskDefinitionError, UsageError
from fogactors.service.prepared import prepare

shop = Service("prepared", url="memory://")


@shop.task
def echo(text: str) -> str:
    return text


@shop.task
def twice(text: str) -> Flow[list[str]]:
    return gather([echo.call(text), echo.call(text)])


@shop.task
async def fill_queue() -> None:
    embedded_broker().faults.reject("work.prepared")


@pytest.fixture(scope="module", autouse=True)
def connected() -> Iterator[None]:
    with shop.blocking:
        yield


def test_handle_is_unavailable_before_submission():
    with pytest.raises(UsageError):
        _ = prepare(echo.call("a")).handle


def test_duplicate_task_receives_the_earlier_id_on_submission():
    keyed = echo.options(idempotency_key="key")
    first, second = shop.blocking.submit(keyed, "a"), prepare(keyed.call("b"))
    with pytest.raises(UsageError):
        _ = second.id
    second.submit()
    assert second.id == first.id


def test_generator_is_read_before_submission():
    texts = ["a", "b"]
    prepared = prepare(gather(echo.call(text) for text in texts))
    texts.clear()
    prepared.submit()
    assert prepared.handle.result(timeout=30) == ["a", "b"]


@pytest.mark.parametrize(
    ("work", "result"), [(gather([]), []), (twice.call("a"), ["a", "a"])], ids=["empty gather", "returned flow"]
)
def test_handle_has_the_reserved_id_and_the_result(work, result):
    prepared = prepare(work)
    reserved_id = prepared.id
    prepared.submit()
    assert (prepared.handle.id, prepared.handle.result(timeout=30)) == (reserved_id, result)


@pytest.mark.parametrize("wrap", [lambda call: call, chain], ids=["task", "flow"])
def test_unsendable_work_is_rejected_before_submission(wrap):
    with pytest.raises(NoTierFits):
        prepare(wrap(echo.options(tier="none").call("a")))


def test_failed_submission_raises_the_original_error():
    prepared = prepare(echo.call("a"))
    shop.blocking.submit(fill_queue).result(timeout=30)
    with pytest.raises(QueueFull):
        prepared.submit()


def test_invalid_idempotency_key_is_rejected_before_submission():
    with pytest.raises(TaskDefinitionError):
        prepare(echo.options(idempotency_key="k" * 201).call("a"))
