"""A service and its tests, which tests/contrib/django/test_django_service.py runs with Django's test runner."""

# pyright: basic, reportMissingImports=false
# ruff: noqa: PT027 - pytest is not installed in the site's environment
import threading
import time
from contextlib import suppress
from unittest.mock import patch

from asgiref.sync import sync_to_async
from django.contrib.contenttypes.models import ContentType
from django.core.cache import cache
from django.core.cache.backends.locmem import LocMemCache
from django.core.management import call_command
from django.db import connections, transaction
from django.test import TestCase, TransactionTestCase
from django.utils.functional import SimpleLazyObject

from fogactors import Event, Execution, Service, chain, gather
from fogactors.contrib.django import Outbox
from fogactors.contrib.django.connections import ConnectionCleanup, configured_names
from fogactors.contrib.django.models import OutboxRow
from fogactors.errors import FlowDefinitionError, TaskArgumentError, TaskDefinitionError
from fogactors.service.outbox.table import new_row_id

jobs = Service("checks")
outbox = Outbox(jobs)
TIMEOUT_S = 30
handled = []


class Cache(LocMemCache):
    def close(self):
        self.set("closed in", threading.get_ident())


def select(expression, *parameters, alias="default"):
    with connections[alias].cursor() as cursor:
        cursor.execute(f"SELECT {expression}", parameters)
        return cursor.fetchone()[0]


def session(alias):
    """Return the ID of the server process that handles this thread's connection."""
    return select("pg_backend_pid()", alias=alias)


def is_connected(pid):
    return select("count(*) FROM pg_stat_activity WHERE pid = %s", pid) == 1


def disconnect(pid):
    assert select("pg_terminate_backend(%s, 30000)", pid)


def eventually(condition):
    deadline = time.monotonic() + TIMEOUT_S
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.01)


def count_threads():
    """Count the threads outside AnyIO's pool, which grows whenever the outbox first polls its table."""
    return sum(not thread.name.startswith("AnyIO") for thread in threading.enumerate())


def run(task, *args):
    return jobs.blocking.submit(task, *args).result(TIMEOUT_S)


@jobs.task
def in_thread(alias: str) -> int:
    return session(alias)


@jobs.task(process=True)
def in_process(alias: str) -> int:
    return session(alias)


@jobs.task
async def in_loop(alias: str) -> int:
    return await sync_to_async(session)(alias)


@jobs.rpc
def in_call(alias: str) -> int:
    return session(alias)


@jobs.rpc
async def in_async_call(alias: str) -> int:
    return await sync_to_async(session)(alias)


@jobs.on("sync")
def in_handler(event: Event[str]) -> None:
    handled.append(session(event.data))


@jobs.on("async")
async def in_async_handler(event: Event[str]) -> None:
    handled.append(await sync_to_async(session)(event.data))


@jobs.task
def fail_after_query() -> None:
    handled.append(session("default"))
    raise ValueError


@jobs.task
def use_cache() -> int:
    cache.clear()
    return threading.get_ident()


@jobs.task(time_limit=2)
async def wait_for_lock() -> None:
    handled.append(await sync_to_async(session)("persistent"))
    await sync_to_async(select)("pg_advisory_lock(1)", alias="persistent")


@jobs.task(process=True)
def count_in_process(label: str) -> int:
    return ContentType.objects.filter(app_label=label).count()


@jobs.task
def count(label: str) -> int:
    handled.append(label)
    return ContentType.objects.filter(app_label=label).count()


@jobs.task
async def count_async(label: str) -> int:
    return await ContentType.objects.filter(app_label=label).acount()


@jobs.task(process=True)
def submit_in_process() -> str:
    with transaction.atomic():
        ContentType.objects.create(app_label="child", model="a")
        return outbox.submit(count.call("child")).id


class WithService(TransactionTestCase):
    databases = "__all__"

    @classmethod
    def setUpClass(cls):
        super().setUpClass()
        cls.enterClassContext(jobs.blocking)

    def setUp(self):
        handled.clear()


class Connections(WithService):
    def test_tasks_close_their_connections(self):
        for task in (in_thread, in_process, in_loop):
            with self.subTest(task):
                pid = run(task, "default")
                eventually(lambda pid=pid: not is_connected(pid))

    def test_calls_close_their_connections(self):
        for function in (in_call, in_async_call):
            with self.subTest(function):
                pid = jobs.blocking.call(function, "default")
                eventually(lambda pid=pid: not is_connected(pid))

    def test_event_handlers_close_their_connections(self):
        jobs.blocking.publish("sync", "default")
        jobs.blocking.publish("async", "default")
        eventually(lambda: len(handled) == 2 and not any(map(is_connected, handled)))

    def test_failed_task_closes_its_connection(self):
        assert jobs.blocking.submit(fail_after_query).outcome(TIMEOUT_S).state == "failed"
        eventually(lambda: not is_connected(handled[0]))

    def test_persistent_connection_to_a_test_database_is_closed(self):
        pid = run(in_thread, "persistent")
        eventually(lambda: not is_connected(pid))

    def test_persistent_connection_is_reused(self):
        assert run(in_process, "persistent") == run(in_process, "persistent")

    def test_broken_persistent_connection_fails_only_one_attempt(self):
        disconnect(run(in_process, "persistent"))
        assert jobs.blocking.submit(in_process, "persistent").outcome(TIMEOUT_S).state == "failed"
        assert is_connected(run(in_process, "persistent"))

    @patch.dict(configured_names, clear=True)  # Treat the test database as a real one.
    def test_health_check_replaces_broken_connection_before_use(self):
        for task in (in_thread, in_process):
            with self.subTest(task):
                disconnect(run(task, "checked"))
                assert is_connected(run(task, "checked"))

    def test_concurrent_tasks_share_a_pool_of_one_connection(self):
        calls = [task.call("pooled") for task in (in_thread, in_loop) for _ in range(8)]
        assert len({handle.result(TIMEOUT_S) for handle in jobs.blocking.submit_many(calls)}) == 1

    def test_blocked_async_query_times_out_without_blocking_others(self):
        select("pg_advisory_lock(1)")
        try:
            outcome = jobs.blocking.submit(wait_for_lock).outcome(TIMEOUT_S)
            assert outcome.error.type == "TimeLimitExceeded"
            assert run(count_async, "none") == 0
        finally:
            select("pg_advisory_unlock(1)")
        eventually(lambda: not is_connected(handled[0]))

    def test_async_tasks_do_not_leak_threads(self):
        run(in_loop, "default")
        before = count_threads()
        for _ in range(10):
            run(in_loop, "default")
        eventually(lambda: count_threads() <= before)

    def test_caches_are_closed(self):
        assert run(use_cache) == cache.get("closed in")

    def test_child_process_uses_the_test_database(self):
        ContentType.objects.create(app_label="saved", model="a")
        assert run(count_in_process, "saved") == 1


class Transactions(WithService):
    def test_work_is_submitted_after_commit(self):
        for work in (count.call("new"), chain(count.call("new"))):
            with self.subTest(work):
                with transaction.atomic():
                    ContentType.objects.all().delete()
                    handle = outbox.submit(work)
                    run(count, "meanwhile")
                    ContentType.objects.create(app_label="new", model="a")
                assert handle.result(TIMEOUT_S) == 1

    def test_rolled_back_savepoint_submits_nothing(self):
        with transaction.atomic():
            with suppress(ValueError), transaction.atomic():
                outbox.submit(count.call("rolled back"))
                outbox.submit(chain(count.call("rolled back")))
                raise ValueError
            kept = outbox.submit(count.call("kept"))
        kept.result(TIMEOUT_S)
        assert handled == ["kept"]

    def test_work_is_submitted_immediately_outside_a_transaction(self):
        assert outbox.submit(count.call("none")).result(TIMEOUT_S) == 0

    def test_migration_matches_the_model(self):
        call_command("makemigrations", "fogactors", check=True, verbosity=0)

    def test_unreadable_row_is_kept_and_reported(self):
        with self.assertLogs("fogactors") as logs:
            OutboxRow.objects.create(id=new_row_id(), service="checks", body=b"?", created=0)
            assert outbox.submit(count.call("none")).result(TIMEOUT_S) == 0
            eventually(lambda: OutboxRow.objects.count() == 1 and OutboxRow.objects.get().error)
            eventually(lambda: any("1 of its rows" in str(vars(record)) for record in logs.records))

    def test_error_with_a_nul_character_is_recorded(self):
        OutboxRow.objects.create(id=new_row_id(), service="checks", body=rb'{"type":"\u0000"}', created=0)
        eventually(lambda: OutboxRow.objects.get().error)

    def test_locked_row_does_not_block_others(self):
        with transaction.atomic("persistent"):
            row = OutboxRow.objects.create(id=new_row_id(), service="checks", body=b"?", created=0)
            OutboxRow.objects.using("persistent").select_for_update().get(id=row.id)
            assert outbox.submit(count.call("none")).result(TIMEOUT_S) == 0

    def test_row_of_another_process_is_left_alone(self):
        OutboxRow.objects.create(id="0" * 32, service="checks", body=b"?", created=time.time())
        assert outbox.submit(count.call("none")).result(TIMEOUT_S) == 0
        assert OutboxRow.objects.get(id="0" * 32).attempts == 0

    def test_invalid_work_is_rejected_before_commit(self):
        with transaction.atomic():
            with self.assertRaises(TaskArgumentError):
                outbox.submit(gather(count.call(label) for label in ("a", 7)))
            with self.assertRaises(FlowDefinitionError):
                outbox.submit(chain(count.call("a"), count))
            with self.assertRaisesMessage(TaskDefinitionError, ".call("):
                outbox.submit(count)

    def test_model_argument_suggests_its_primary_key(self):
        for value in (ContentType(), ContentType.objects.all(), SimpleLazyObject(ContentType)):
            with self.assertRaisesMessage(TaskArgumentError, "primary key"):
                count.call(value)

    def test_child_process_submits_on_commit(self):
        assert jobs.blocking.handle(run(submit_in_process)).result(TIMEOUT_S) == 1


class DatabaseOptions(TransactionTestCase):
    databases = "__all__"

    def check_row_is_published_and_deleted(self, alias):
        service = Service(alias)
        other_outbox = Outbox(service, using=alias)

        @service.task
        async def ping() -> None: ...

        with service.blocking:
            handle = other_outbox.submit(ping.call())
            transaction.commit(alias)
            handle.result(TIMEOUT_S)
            eventually(lambda: not OutboxRow.objects.exists())

    def test_outbox_waits_for_the_commit_of_its_own_database(self):
        service = Service("other")
        other_outbox = Outbox(service, using="persistent")

        @service.task
        async def ping() -> None: ...

        with service.blocking, transaction.atomic("persistent"):
            with TestCase.captureOnCommitCallbacks(using="persistent") as callbacks:
                other_outbox.submit(ping.call())
            transaction.set_rollback(True, "persistent")
        assert len(callbacks) == 1

    def test_outbox_works_without_autocommit(self):
        self.check_row_is_published_and_deleted("manual")

    def test_publisher_does_not_use_serializable_transactions(self):
        condition = "attempts = 0 OR current_setting('transaction_isolation') = 'read committed'"
        cursor = self.enterContext(connections["default"].cursor())
        cursor.execute(f"ALTER TABLE fogactors_outbox ADD CONSTRAINT isolation CHECK ({condition})")
        self.addCleanup(cursor.execute, "ALTER TABLE fogactors_outbox DROP CONSTRAINT isolation")
        self.check_row_is_published_and_deleted("serializable")


class TestKit(TestCase):
    async def test_async_task_shares_the_open_test_transaction(self):
        await ContentType.objects.acreate(app_label="uncommitted", model="a")
        async with jobs.testing():
            for _ in range(2):
                assert await (await count_async.submit("uncommitted")).result(TIMEOUT_S) == 1
        assert await ContentType.objects.filter(app_label="uncommitted").aexists()

    def test_synchronous_cleanup_leaves_the_test_transaction_open(self):
        ContentType.objects.create(app_label="uncommitted", model="a")
        with ConnectionCleanup().execute(Execution(kind="task", id="1", name="count", queue="")):
            pass
        assert count("uncommitted") == 1
