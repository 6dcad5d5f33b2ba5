"""Tasks of a site on Django, and what they do there. tests/integration/test_django.py makes it the `tasks` of an app
and runs it with Django's own test runner, once without a broker and once beside a worker."""

# pyright: basic, reportMissingImports=false
# ruff: noqa: PT027 - pytest is not there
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
from shop.orders import order
from shop.tasks import charge

from fogactors import PermanentError
from fogactors.errors import TaskArgumentError

used = []
signals = []


@task
def query():
    """Use the database, and leave the connection to whoever called."""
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


class Tasks(SimpleTestCase):
    def test_a_result_has_what_the_task_returned(self):
        result = end_of(charge.enqueue("order-7", cents=1250))
        assert result.return_value == "order-7: 12.50 paid"
        assert (result.args, result.kwargs, result.attempts) == (["order-7"], {"cents": 1250}, 1)
        assert result.enqueued_at <= result.started_at <= result.finished_at

    def test_a_view_enqueues_a_task_and_another_shows_its_result(self):
        payment = self.client.get("/pay/order-7").json()["payment"]
        end_of(charge.get_result(payment))
        receipt = self.client.get(f"/receipt/{payment}").json()
        assert receipt == {"status": "SUCCESSFUL", "text": "order-7: 12.50 paid"}

    def test_a_task_that_fails_once_succeeds_at_its_next_attempt_and_keeps_the_error(self):
        result = end_of(succeed_at_last.enqueue(text="paid"))
        assert (result.return_value, result.attempts) == ("paid at attempt 2", 2)
        (error,) = result.errors
        assert error.exception_class is ConnectionError
        assert 'raise ConnectionError("not yet")' in error.traceback
        assert result.task.priority == 50

    def test_a_failed_task_has_its_error(self):
        result = end_of(fail.enqueue())
        assert result.status == TaskResultStatus.FAILED
        assert [error.exception_class for error in result.errors] == [ValueError]
        assert end_of(get_signals.enqueue(result.id)).return_value == ["started", "FAILED"]

    def test_a_permanent_error_is_the_only_one(self):
        result = end_of(refuse.enqueue())
        assert (result.status, result.attempts) == (TaskResultStatus.FAILED, 1)
        assert [error.exception_class for error in result.errors] == [PermanentError]

    def test_an_async_task_enqueues_others_and_waits_for_them(self):
        result = end_of(charge_twice.enqueue("a"))
        assert result.return_value == ["a: 1.00 paid", "a: 2.00 paid"]

    def test_a_task_that_runs_later_is_ready(self):
        later = charge.using(run_after=timezone.now() + timedelta(hours=1))
        result = charge.get_result(later.enqueue("order-8", cents=1).id)
        assert result.status == TaskResultStatus.READY
        assert result.task.run_after == later.run_after

    def test_an_unknown_id_has_no_result(self):
        with self.assertRaises(TaskResultDoesNotExist):
            charge.get_result("nothing-1")

    def test_an_argument_without_a_json_form_is_refused(self):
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

    async def test_enqueue_in_an_event_loop_says_what_to_do(self):
        with self.assertRaisesMessage(SynchronousOnlyOperation, "use `await task.aenqueue(...)`"):
            charge.enqueue("order-7", cents=1)


class Database(TransactionTestCase):
    def test_a_worker_closes_the_connections_of_its_tasks(self):
        assert end_of(query.enqueue()).return_value == 7
        assert end_of(count_open_connections.enqueue()).return_value == 0

    def test_a_task_is_enqueued_after_the_commit(self):
        seen = []
        task_enqueued.connect(lambda task_result, **_: seen.append(task_result), weak=False, dispatch_uid="seen")
        order("order-9")
        task_enqueued.disconnect(dispatch_uid="seen")
        assert [end_of(result).return_value for result in seen] == ["order-9: 12.50 paid"]
