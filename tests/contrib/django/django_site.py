"""Tasks and tests for a Django site.

tests/contrib/django/test_django.py installs this file as the `tasks` module of an app and runs it with Django's test
runner, once without a broker and once with a worker.
"""

# pyright: basic, reportMissingImports=false
# ruff: noqa: PT027 - pytest is not installed in the site's environment
import asyncio
import time
from datetime import timedelta

from django.core.exceptions import SynchronousOnlyOperation
from django.db import connections
from django.dispatch import receiver
from django.tasks import TaskResultStatus, task
from django.tasks.exceptions import TaskResultDoesNotExist
from django.tasks.signals import task_enqueued, task_finished, task_started
from django.test import SimpleTestCase, TransactionTestCase
from django.utils import timezone
from mysite.jobs import jobs
from shop.orders import order
from shop.tasks import charge

from fogactors import PermanentError
from fogactors.errors import TaskArgumentError
from fogactors.store.results import result_key
from fogactors.wire.messages import TaskResult

used = []
signals = []


@task
def query():
    """Query the database and leave the connection open for the caller to close."""
    used.append(connections["default"])
    with used[-1].cursor() as cursor:
        return cursor.execute("SELECT 7").fetchone()[0]


@task
def count_open_connections():
    return sum(each.connection is not None for each in used)


@task
def get_signals(id):  # noqa: A002
    return [name for name, about in signals if about == id]


@task(takes_context=True, priority=50, backend="patient")
def succeed_at_last(context, text="done"):
    if context.attempt == 1:
        raise ConnectionError("not yet")
    return f"{text} at attempt {context.attempt}"


@task(priority=-1)
def fail():
    raise ValueError("no luck")


@task(backend="patient")
def refuse():
    raise PermanentError("this card is blocked")


@task
async def charge_twice(order):
    results = [await charge.aenqueue(order, cents=cents) for cents in (100, 200)]
    return [(await finished(result)).return_value for result in results]


@receiver([task_started, task_finished])
def remember(signal, task_result, **_):
    signals.append(("started" if signal is task_started else task_result.status, task_result.id))


async def finished(result):
    deadline = time.monotonic() + 20
    while not result.is_finished:
        assert time.monotonic() < deadline, result
        await asyncio.sleep(0.02)
        await result.arefresh()
    return result


def end_of(result):
    return asyncio.run(finished(result))


def on_store(request):
    charge.get_backend().site.run_in_loop(lambda states: request(states._store))


class Tasks(SimpleTestCase):
    def test_result_contains_return_value(self):
        result = end_of(charge.enqueue("order-7", cents=1250))
        assert result.return_value == "order-7: 12.50 paid"
        assert (result.args, result.kwargs, result.attempts) == (["order-7"], {"cents": 1250}, 1)
        assert result.enqueued_at <= result.started_at <= result.finished_at

    def test_view_enqueues_task_and_another_view_shows_result(self):
        payment = self.client.get("/pay/order-7").json()["payment"]
        end_of(charge.get_result(payment))
        receipt = self.client.get(f"/receipt/{payment}").json()
        assert receipt == {"status": "SUCCESSFUL", "text": "order-7: 12.50 paid"}

    def test_task_succeeds_on_retry_and_keeps_first_error(self):
        result = end_of(succeed_at_last.enqueue(text="paid"))
        assert (result.return_value, result.attempts) == ("paid at attempt 2", 2)
        (error,) = result.errors
        assert error.exception_class is ConnectionError
        assert 'raise ConnectionError("not yet")' in error.traceback
        assert result.task.priority == 50

    def test_failed_task_reports_its_error(self):
        result = end_of(fail.enqueue())
        assert result.status == TaskResultStatus.FAILED
        assert [error.exception_class for error in result.errors] == [ValueError]
        assert end_of(get_signals.enqueue(result.id)).return_value == ["started", "FAILED"]

    def test_permanent_error_is_not_retried(self):
        result = end_of(refuse.enqueue())
        assert (result.status, result.attempts) == (TaskResultStatus.FAILED, 1)
        assert [error.exception_class for error in result.errors] == [PermanentError]

    def test_async_task_enqueues_and_awaits_other_tasks(self):
        result = end_of(charge_twice.enqueue("a"))
        assert result.return_value == ["a: 1.00 paid", "a: 2.00 paid"]

    def test_deferred_task_has_ready_status(self):
        later = charge.using(run_after=timezone.now() + timedelta(hours=1))
        result = charge.get_result(later.enqueue("order-8", cents=1).id)
        assert result.status == TaskResultStatus.READY
        assert result.task.run_after == later.run_after

    def test_cancelled_task_has_no_result_after_expiry(self):
        result = charge.using(run_after=timezone.now() + timedelta(hours=1)).enqueue("order-8", cents=1)
        cancelled = TaskResult(task_id=result.id, name="", state="cancelled", finished=timezone.now())
        on_store(lambda store: store.cancel(cancelled, ttl_s=0.001))
        time.sleep(0.01)
        with self.assertRaises(TaskResultDoesNotExist):
            result.refresh()

    def test_state_that_outlives_its_result_is_not_reported(self):
        result = end_of(charge.enqueue("order-7", cents=1))
        on_store(lambda store: store.transport.command("expire a result", "PEXPIRE", result_key(result.id), 0))
        with self.assertRaises(TaskResultDoesNotExist):
            result.refresh()

    def test_unknown_id_has_no_result(self):
        with self.assertRaises(TaskResultDoesNotExist):
            charge.get_result("nothing-1")

    def test_non_json_argument_is_rejected(self):
        with self.assertRaisesMessage(TypeError, "Unsupported type"):
            charge.enqueue(object(), cents=1)

    def test_arguments_that_would_change_are_rejected(self):
        with self.assertRaisesRegex(TypeError, r"args\[0\].*\bint\b"):
            charge.enqueue({7: "order"}, cents=1)
        with self.assertRaisesRegex(TypeError, r"kwargs\['order'\].*\bbytes\b"):
            charge.enqueue(order=b"7", cents=1)

    def test_arguments_are_checked_against_the_signature(self):
        with self.assertRaisesMessage(TaskArgumentError, "unexpected keyword argument 'currency'"):
            charge.enqueue("order-7", cents=1, currency="EUR")

    async def test_enqueue_in_event_loop_raises_error_with_fix(self):
        with self.assertRaisesMessage(SynchronousOnlyOperation, "use `await task.aenqueue(...)`"):
            charge.enqueue("order-7", cents=1)


class Database(TransactionTestCase):
    def test_worker_closes_database_connections_after_tasks(self):
        assert end_of(query.enqueue()).return_value == 7
        assert end_of(count_open_connections.enqueue()).return_value == 0

    def test_task_is_enqueued_after_commit(self):
        seen = []
        task_enqueued.connect(lambda task_result, **_: seen.append(task_result), weak=False, dispatch_uid="seen")
        order("order-9")
        task_enqueued.disconnect(dispatch_uid="seen")
        assert [end_of(result).return_value for result in seen] == ["order-9: 12.50 paid"]


class ServiceExample(TransactionTestCase):
    async def test_view_submits_task_on_commit(self):
        async with jobs.testing():
            task_id = (await self.async_client.post("/sign-up", {"name": "ada"})).json()["task"]
            assert await jobs.handle(task_id).result(timeout=20) == "Welcome, ada"
