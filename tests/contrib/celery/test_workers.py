"""An unmodified Celery application on real workers. `tests/clients/test_celery_suite.py` runs Celery's own tests."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from datetime import UTC, datetime
from decimal import Decimal
from functools import partial
from importlib.util import module_from_spec, spec_from_file_location
from itertools import pairwise
from pathlib import Path
from typing import Any
from uuid import uuid4

import anyio
import pytest
from celery import Celery, chord, exceptions
from kombu.exceptions import ContentDisallowed, OperationalError

from fogactors.contrib.celery.message import service_at
from fogactors.errors import BusUnavailable
from fogactors.tasks.client.submitter import Submitter
from tests.services import service_url
from tests.support.fog import Command, Fog, Services, with_empty_store
from tests.support.polling import eventually_sync

pytestmark = [pytest.mark.services, pytest.mark.filterwarnings("ignore:Call to deprecated setex")]  # In Celery

WAIT_S = 60


class Shop:
    """A copy of the application, with this process as its client."""

    def __init__(self, fog: Fog, config: dict[str, Any]) -> None:
        self.fog, self.name = fog, f"shop_{uuid4().hex[:8]}"
        self.url = f"fogactors://{self.name}"
        backend = f"{service_url('FOGACTORS_TEST_REDIS_URL').removesuffix('/0')}/8"
        self.config = {"broker_url": self.url, "result_backend": backend, "worker_concurrency": 2, **config}
        (fog.folder / "config.json").write_text(json.dumps(self.config))
        (fog.folder / f"{self.name}.py").write_text(Path(__file__).with_name("celery_app.py").read_text())
        self.code = self.load()
        self.service = service_at(self.url)
        self.service.url, self.service.store = fog.services.amqp_url, fog.services.redis_url

    def load(self, **config: Any) -> Any:
        """Import another copy of the application, with different settings."""
        spec = spec_from_file_location(self.name, self.fog.folder / f"{self.name}.py")
        assert spec is not None
        assert spec.loader is not None
        with pytest.MonkeyPatch.context() as patch:
            patch.setenv("SHOP_CONFIG", json.dumps(self.config | config))
            spec.loader.exec_module(code := module_from_spec(spec))
        return code

    def environment(self, name: str, **config: Any) -> tuple[str, ...]:
        return "env", f"SHOP_WORKER={name}", f"SHOP_CONFIG={json.dumps(self.config | config)}", "C_FORCE_ROOT=1"

    def worker(self, *options: str, name: str = "first", config: dict[str, Any] | None = None, **more: Any) -> Command:
        via = self.environment(name, **config or {})
        worker = self.fog.start("worker", "--celery", self.name, *options, via=via, **more)
        anyio.run(worker.line, " is up ", WAIT_S)
        return worker

    def celery(self, *words: str, **config: Any) -> Command:
        """Start a `celery` command instead of a `fogactors` command."""
        script = f'shift 3; exec "{sys.executable}" -m celery --app {self.name} "$@"'
        return self.fog.start(*words, via=(*self.environment("celery", **config), "sh", "-c", script, "sh"))

    def run(self, *words: str) -> str:
        return anyio.run(self.fog.run, *words).out

    def lines(self, name: str) -> list[str]:
        return path.read_text().splitlines() if (path := self.fog.folder / name).exists() else []

    def touch(self, name: str) -> None:
        (self.fog.folder / name).touch()

    def outcome(self, task_id: str) -> Any:
        return self.service.blocking.handle(task_id).outcome(WAIT_S)

    def hold(self, task: Any = None) -> tuple[Any, str]:
        """Start a task that runs until the returned file exists."""
        result = (task or self.code.hold).delay(name := uuid4().hex)
        until(lambda: self.lines(f"{name}.runs"))
        return result, name


def until(condition: Callable[[], object]) -> None:
    eventually_sync(condition, "the condition")


@contextmanager
def deployed(services: Services, folder: Path, **config: Any) -> Iterator[Shop]:
    fog = Fog(services, folder)
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("FOGACTORS_TEST_LIVE", "1")
        shop = Shop(fog, config)
        try:
            if not services.is_up:
                anyio.run(fog.role, "dlq-reaper")
            yield shop
        finally:
            shop.service.blocking.disconnect()
            fog.clean_up()
            sys.stdout.write(fog.transcript())


@pytest.fixture(scope="module")
def services(services: Services) -> Services:
    return with_empty_store(services)


@pytest.fixture(scope="module")
def shop(services: Services, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Shop]:
    """Provide an application with a worker that tests share."""
    with deployed(services, tmp_path_factory.mktemp("shop")) as shop:
        shop.worker()
        yield shop


@pytest.fixture
def idle(services: Services, tmp_path: Path) -> Iterator[Shop]:
    """Provide an application without a worker."""
    with deployed(services, tmp_path) as shop:
        yield shop


# -- tasks


@pytest.mark.slow
@pytest.mark.also_up
def test_task_keeps_its_name_id_and_serializer(shop: Shop):
    value = [uuid4(), datetime(2026, 1, 2, tzinfo=UTC), Decimal("1.10"), "\udcff"]
    result = shop.code.echo.delay(value)
    assert result.get(WAIT_S) == value
    outcome = shop.outcome(result.id)
    assert (outcome.name, outcome.state) == ("echo", "succeeded")


@pytest.mark.slow
def test_task_can_be_published_in_an_event_loop(shop: Shop):
    async def view():
        return shop.code.echo.delay("async")

    assert anyio.run(view).get(WAIT_S) == "async"


def test_threads_and_subprocesses_of_a_task_can_publish(shop: Shop):
    name = uuid4().hex
    assert shop.code.publish_indirectly.delay(name).get(WAIT_S) == [{"ok": "pong"}]
    until(lambda: sorted(shop.lines(name)) == ["fork", "program", "thread"])


def test_task_that_exits_fails_in_the_result_backend(shop: Shop):
    with pytest.raises(exceptions.WorkerLostError, match="SystemExit"):
        shop.code.leave.delay().get(WAIT_S)


def test_publish_that_celery_retries_runs_once(shop: Shop, monkeypatch: pytest.MonkeyPatch):
    errors, publish = [BusUnavailable("the confirm was lost")], Submitter._publish

    async def lose_confirm(*args: Any) -> None:
        await publish(*args)
        if errors:
            raise errors.pop()

    monkeypatch.setattr(Submitter, "_publish", lose_confirm)
    shop.code.note.delay(name := uuid4().hex, "first").get(WAIT_S)
    shop.code.note.apply_async([name, "later"], countdown=1).get(WAIT_S)
    assert (errors, shop.lines(name)) == ([], ["first", "later"])


def test_signal_receiver_can_add_a_queue(shop: Shop):
    assert shop.code.echo.apply_async([1], queue="added").get(WAIT_S) == 1


def test_history_shows_celerys_representation_and_the_output(shop: Shop):
    result = shop.code.echo.apply_async([1], {"card": "4242-4242"}, kwargsrepr="{'card': 'hidden'}")
    until(lambda: "echoing" in shop.run("task", "logs", result.id))
    assert result.id in shop.run("task", "list", "hidden", "--json")
    assert result.id not in shop.run("task", "list", "4242-4242", "--json")


def test_custom_call_method_keeps_the_request(shop: Shop):
    result = shop.code.audited.delay()
    assert result.get(WAIT_S) == {"id": result.id, "value": result.id}


def test_content_type_must_be_accepted(shop: Shop):
    with pytest.raises(ContentDisallowed):
        shop.code.note.apply_async(["pickled"], serializer="pickle").get(WAIT_S)
    assert not shop.lines("pickled")


def test_compressed_message_runs(shop: Shop):
    assert shop.code.echo.apply_async(["text"], compression="gzip").get(WAIT_S) == "text"


@pytest.mark.also_up
def test_retries_continue_one_task_with_a_large_message(shop: Shop):
    result = shop.code.retry_twice.delay(name := uuid4().hex, "x" * 3_000_000)
    assert result.get(WAIT_S) == 3_000_000
    outcome = shop.outcome(result.id)
    assert (outcome.state, outcome.attempts, shop.lines(name)) == ("succeeded", 3, ["0", "1", "2"])


def test_last_task_of_a_replacement_records_the_outcome(shop: Shop):
    result = shop.code.replaced.delay()
    assert result.get(WAIT_S) == "replacement"
    assert b"replacement" in bytes(shop.outcome(result.id).value)


@pytest.mark.slow
@pytest.mark.also_up(in_ci=True)
def test_failure_becomes_a_dead_letter_that_can_be_replayed(shop: Shop):
    result = shop.code.until_file.delay(name := uuid4().hex)
    with pytest.raises(FileNotFoundError):
        result.get(WAIT_S)
    until(lambda: "in until_file" in shop.run("dlq", "show", result.id))
    shop.touch(name)
    assert "replayed 1" in shop.run("dlq", "replay", result.id)
    until(lambda: shop.code.app.AsyncResult(result.id).state == "SUCCESS")


@pytest.mark.also_up
@pytest.mark.parametrize("task_id", ["report-7", "not a valid/id"])
def test_every_submission_of_one_id_runs(shop: Shop, task_id: str):
    name, task_id = uuid4().hex, f"{task_id}-{uuid4().hex}"
    submit = partial(shop.code.note.apply_async, task_id=task_id)
    submit([name, "delayed"], countdown=2)
    for line in "abc":
        submit([name, line])
    until(lambda: len(shop.lines(name)) == 4)
    submit([name, "x" * 2_000_000])
    until(lambda: len(shop.lines(name)) == 5)
    assert sorted(shop.lines(name))[:4] == ["a", "b", "c", "delayed"]


def test_countdown_never_ends_early(shop: Shop):
    began = time.time()
    shop.code.note.apply_async([name := uuid4().hex], countdown=1.9).get(WAIT_S)
    assert float(shop.lines(name)[0]) >= began + 1.9


def test_expired_task_is_revoked(shop: Shop):
    result = shop.code.note.apply_async(["expired"], countdown=1, expires=0.5)
    with pytest.raises(exceptions.TaskRevokedError):
        result.get(WAIT_S)
    assert not shop.lines("expired")


def test_soft_time_limit_is_raised_in_the_task(shop: Shop):
    assert shop.code.clean_up.apply_async(soft_time_limit=0.2).get(WAIT_S) == "interrupted"


@pytest.mark.slow
def test_soft_time_limit_of_zero_is_no_limit(idle: Shop):
    idle.worker(config={"task_soft_time_limit": 0})
    assert idle.code.nap.delay(0.2).get(WAIT_S) == "rested"


def test_hard_time_limit_fails_the_task_and_its_chord(shop: Shop):
    slow = shop.code.clean_up.si().set(time_limit=0.5)
    result = chord([slow, shop.code.echo.si(1)], shop.code.echo.s()).delay()
    with pytest.raises(exceptions.TimeLimitExceeded):
        result.parent[0].get(WAIT_S)
    until(lambda: "TimeLimitExceeded" in str(result.result))
    until(lambda: result.parent[0].id in shop.lines("failures"))


def test_time_limit_of_a_day_is_accepted(shop: Shop):
    assert shop.code.echo.apply_async([1], time_limit=86_400).get(WAIT_S) == 1


def test_rate_limit_spaces_the_starts(shop: Shop):
    shop.code.echo.delay(0).get(WAIT_S)
    began, results = time.time(), [shop.code.limited.delay() for _ in range(4)]
    assert max(each.get(WAIT_S) for each in results) - began >= 1.4


def test_task_opts_in_to_a_concurrency_limit(shop: Shop):
    spans = sorted(each.get(WAIT_S) for each in [shop.code.alone.delay() for _ in range(4)])
    assert all(before[1] <= after[0] for before, after in pairwise(spans))


def test_task_opts_in_to_a_memory_limit(shop: Shop):
    with pytest.raises(exceptions.WorkerLostError, match="200 MiB"):
        shop.code.hungry.delay().get(WAIT_S)


# -- remote control


@pytest.mark.also_up
def test_inspect_lists_workers_and_tasks(shop: Shop):
    inspect, (result, name) = shop.code.app.control.inspect(), shop.hold()
    (ping,), (active,), (registered,) = (each().values() for each in (inspect.ping, inspect.active, inspect.registered))
    shop.touch(name)
    assert ping == {"ok": "pong"}
    assert [(each["id"], each["name"], each["args"]) for each in active] == [(result.id, "hold", repr((name,)))]
    assert {"echo", "hold"} <= set(registered)


def test_revoked_task_does_not_start(shop: Shop):
    result = shop.code.note.apply_async(["never"], countdown=2)
    result.revoke()
    assert result.state == "REVOKED"
    until(lambda: result.id in shop.lines("revoked"))
    assert (shop.outcome(result.id).state, shop.lines("never")) == ("cancelled", [])


def test_revoking_a_stamp_spares_another_task_with_the_same_id(shop: Shop):
    task_id = str(uuid4())
    shop.code.app.control.revoke_by_stamped_headers({"batch": task_id})
    (stamped := shop.code.note.s("stamped")).stamp(batch=task_id)
    stamped.apply_async(task_id=task_id, countdown=2)
    assert shop.outcome(task_id).state == "cancelled"
    shop.code.note.apply_async(["unstamped"], task_id=task_id)
    until(lambda: shop.lines("unstamped"))
    assert not shop.lines("stamped")


def test_revoke_lets_a_running_task_finish(shop: Shop):
    result, name = shop.hold()
    result.revoke()
    shop.touch(name)
    assert shop.outcome(result.id).state == "succeeded"


def test_revoke_with_terminate_kills_the_task(shop: Shop):
    result, name = shop.hold()
    result.revoke(terminate=True)
    with pytest.raises(exceptions.TaskRevokedError):
        result.get(WAIT_S)
    until(lambda: not Path("/proc", shop.lines(f"{name}.runs")[0]).exists())


# -- acknowledgments


@pytest.mark.also_up
def test_task_does_not_run_again_after_its_process_dies(shop: Shop):
    result, name = shop.hold()
    os.kill(int(shop.lines(f"{name}.runs")[0]), signal.SIGKILL)
    with pytest.raises(exceptions.WorkerLostError):
        result.get(WAIT_S)
    assert (shop.outcome(result.id).state, len(shop.lines(f"{name}.runs"))) == ("worker_lost", 1)


def test_only_a_task_with_acks_late_runs_again_after_its_worker_dies(idle: Shop):
    worker = idle.worker()
    (early, early_name), (late, late_name) = idle.hold(), idle.hold(idle.code.hold_late)
    queued = idle.code.echo.delay("queued")
    worker.kill9()
    idle.worker()
    idle.touch(late_name)
    assert (late.get(WAIT_S), queued.get(WAIT_S)) == ("released", "queued")
    with pytest.raises(exceptions.WorkerLostError):
        early.get(WAIT_S)
    assert [len(idle.lines(f"{name}.runs")) for name in (early_name, late_name)] == [1, 2]
    assert idle.outcome(early.id).state == "worker_lost"


# -- workers


@pytest.mark.slow
def test_worker_consumes_only_its_queues(idle: Shop):
    idle.worker("-Q", "gpu.large", name="gpu")
    waiting = idle.code.note.delay("default")
    assert idle.code.on_gpu.delay().get(WAIT_S) == "gpu"
    assert not idle.lines("default")
    idle.worker()
    waiting.get(WAIT_S)


@pytest.mark.slow
def test_higher_priority_overtakes_a_backlog(idle: Shop):
    idle.worker("--concurrency", "1")
    _, name = idle.hold()
    for level in (*[0] * 100, 9):
        idle.code.note.apply_async(["order", f"p{level}"], priority=level, ignore_result=True)
    idle.touch(name)
    until(lambda: "p9" in idle.lines("order"))
    assert idle.lines("order").index("p9") < 50


@pytest.mark.slow
def test_child_is_replaced_after_max_tasks_per_child(idle: Shop):
    idle.worker("--concurrency", "1", config={"worker_max_tasks_per_child": 2})
    first, second, third = (idle.code.note.delay("pids").get(WAIT_S) for _ in range(3))
    assert first == second != third
    assert idle.lines("signals").count("worker_init") == 2  # The children are forked, although a file is open.


def test_threads_pool_runs_tasks_in_the_worker(idle: Shop):
    worker = idle.worker("--pool", "threads")
    assert idle.code.retry_twice.delay("runs").get(WAIT_S) == 0
    assert idle.code.note.delay("pids").get(WAIT_S) in worker.pids
    assert idle.code.nap.apply_async([0.5], time_limit=0.1).get(WAIT_S) == "rested"
    assert "worker_process_init" not in idle.lines("signals")


def test_worker_sends_lifecycle_signals_and_waits_for_its_task(idle: Shop):
    worker = idle.worker()
    result, name = idle.hold()
    worker.process.terminate()
    until(lambda: "worker_shutting_down" in idle.lines("signals"))
    idle.touch(name)
    assert (result.get(WAIT_S), anyio.run(worker.wait).code) == ("released", 0)
    assert list(dict.fromkeys(idle.lines("signals"))) == [
        *("celeryd_init", "worker_init", "celeryd_after_setup", "after_setup_logger", "worker_ready"),
        *("worker_process_init", "worker_shutting_down", "worker_process_shutdown", "worker_shutdown"),
    ]


def test_beat_schedule_runs_without_a_beat_process(idle: Shop):
    entry = {"task": "note", "schedule": 1, "args": ["ticks"], "kwargs": {"line": "tick"}}
    idle.worker("--beat", config={"beat_schedule": {"every second": entry}})
    until(lambda: idle.lines("ticks")[:2] == ["tick", "tick"])


@pytest.mark.slow
def test_another_worker_publishes_entries_while_beat_worker_is_busy(idle: Shop):
    entry = {"task": "note", "schedule": 1, "args": ["ticks"], "options": {"queue": "other"}}
    idle.worker("--beat", "--concurrency", "1", config={"beat_schedule": {"every second": entry}})
    _, name = idle.hold()
    idle.worker("-Q", "other")
    ticks = len(idle.lines("ticks"))
    until(lambda: len(idle.lines("ticks")) > ticks + 5)
    idle.touch(name)


@pytest.mark.slow
def test_worker_prints_the_findings_of_check(idle: Shop):
    worker = idle.worker(config={"worker_send_task_events": True, "beat_schedule": {"a": {"task": "a", "schedule": 1}}})
    assert "warning: worker_send_task_events" in worker.err
    assert "pass --beat" in worker.err


@pytest.mark.slow
def test_celery_beat_publishes_to_this_broker(idle: Shop):
    idle.worker()
    idle.celery("beat", beat_schedule={"tick": {"task": "note", "schedule": 1, "args": ["ticks"]}})
    until(lambda: len(idle.lines("ticks")) >= 2)


def test_client_without_a_broker_fails_instead_of_keeping_tasks_in_memory(tmp_path: Path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with Celery(broker="fogactors://nowhere", set_as_current=False) as app:
        for _ in range(2):
            with pytest.raises(OperationalError, match="no broker is configured"):
                app.send_task("anything")


def test_client_does_not_find_the_instance_of_another_project(tmp_path: Path):
    env = {name: value for name, value in os.environ.items() if not name.startswith(("FOGACTORS_", "PYTEST_"))}
    env |= {"HOME": str(tmp_path), "XDG_STATE_HOME": "", "XDG_DATA_HOME": "", "FOGACTORS_CONSOLE__PORT": "0"}
    for project in ("one", "two"):
        (tmp_path / project).mkdir()
        (tmp_path / project / "proj.py").write_text("import celery; app = celery.Celery(broker='fogactors://')")
    command = [sys.executable, "-m", "fogactors", "up", "--celery", "proj"]
    client = [sys.executable, "-c", "import proj; proj.app.send_task('celery.accumulate')"]
    with subprocess.Popen(command, cwd=tmp_path / "one", env=env, stderr=subprocess.PIPE, text=True) as up:
        try:
            assert any("the server is up" in line for line in up.stderr or ())
            run = partial(subprocess.run, client, env=env, capture_output=True, text=True, timeout=WAIT_S)
            assert run(cwd=tmp_path / "one").returncode == 0
            assert "no broker is configured" in run(cwd=tmp_path / "two").stderr
        finally:
            up.terminate()
            up.communicate(timeout=WAIT_S)


# -- migrating


@pytest.mark.slow
def test_cut_over_and_rollback_under_load_lose_no_task(idle: Shop):
    old_url, submitted = idle.fog.services.amqp_url, list[str]()
    clients = [idle.load(broker_url=old_url)]
    is_done = threading.Event()

    def submit() -> None:
        while not is_done.wait(0.02):
            submitted.append(name := f"n{len(submitted)}")
            if len(submitted) % 2:
                clients[-1].retry_later.apply_async([name, 2], countdown=2, ignore_result=True)
            else:
                clients[-1].note.apply_async(["done", name], ignore_result=True)

    def progress() -> None:
        done = len(idle.lines("done"))
        until(lambda: len(idle.lines("done")) >= done + 50)

    def drained() -> None:
        earlier = set(submitted)
        until(lambda: earlier <= set(idle.lines("done")))

    options = ("worker", "--without-mingle", "--without-gossip", "--pool", "threads")  # Prefork can take 30 s to stop.
    old = idle.celery(*options, broker_url=old_url)
    (load := threading.Thread(target=submit)).start()
    try:
        progress()
        new = idle.worker()
        clients.append(idle.code)
        anyio.run(old.stop)
        old = idle.celery(*options, broker_url=old_url, broker_read_url=old_url, broker_write_url=idle.url)
        drained()
        anyio.run(old.stop)
        progress()

        idle.celery(*options, broker_url=old_url)
        clients.append(clients[0])
        anyio.run(new.stop)
        new = idle.worker("--no-beat", config={"broker_read_url": idle.url, "broker_write_url": old_url})
        drained()
        anyio.run(new.stop)
        progress()
    finally:
        is_done.set()
        load.join()
    drained()
    assert sorted(idle.lines("done")) == sorted(submitted)
