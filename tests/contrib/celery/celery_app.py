"""An ordinary Celery application. Tasks and signals append lines to files alongside this module."""

import json
import multiprocessing
import os
import signal
import socket
import subprocess
import sys
import threading
import time
from pathlib import Path

from celery import Celery, Task, chain, signals
from celery.exceptions import SoftTimeLimitExceeded

HERE = Path(__file__).parent

app = Celery("shop", set_as_current=False)
app.conf.update(json.loads(os.environ.get("SHOP_CONFIG") or (HERE / "config.json").read_text()))
app.conf.task_routes = {"on_gpu": {"queue": "gpu.large"}}


def record(name, line):
    with (HERE / name).open("a") as file:
        file.write(f"{line}\n")


def task(**options):
    return lambda function: app.task(name=function.__name__, shared=False, **options)(function)


@task()
def echo(value, **_):
    print("echoing")  # noqa: T201
    return value


@task()
def size(text):
    return len(text)


@task()
def note(name, line=""):
    record(name, line or time.time())
    return os.getpid()


@task()
def on_gpu():
    return os.environ["SHOP_WORKER"]


@task(bind=True)
def retry_twice(self, name, padding=""):
    record(name, self.request.retries)
    if self.request.retries % 3 < 2:
        raise self.retry(exc=ConnectionError("refused"), countdown=0)
    return len(padding)


@task(bind=True, max_retries=1)
def until_file(self, name):
    record(f"{name}.runs", self.request.retries)
    if not (HERE / name).exists():
        raise self.retry(exc=FileNotFoundError(name), countdown=0)
    return "found"


@task(bind=True)
def retry_later(self, name, countdown):
    if not self.request.retries:
        raise self.retry(countdown=countdown)
    record("done", name)


@task(bind=True)
def replaced(self):
    raise self.replace(chain(echo.si(1), echo.si("replacement")))


def _hold(name):
    record(f"{name}.runs", os.getpid())
    while not (HERE / name).exists():
        time.sleep(0.05)
    return "released"


@task()
def hold(name):
    return _hold(name)


@task(acks_late=True)
def hold_late(name):
    return _hold(name)


@task()
def clean_up():
    signal.alarm(0)  # A library that uses alarms must not disable the soft time limit.
    try:
        time.sleep(60)
    except SoftTimeLimitExceeded:
        return "interrupted"


@task(acks_late=True, autoretry_for=(Exception,), default_retry_delay=0)
def hold_and_publish(name):
    try:
        _hold(name)
    except BaseException as error:
        note.delay(f"{name}.cleanup", type(error).__name__)
        raise


@task()
def hold_and_return(name):
    try:
        return _hold(name)
    except SoftTimeLimitExceeded:
        return "interrupted"


@task()
def hold_with_handler(name):
    def on_signal(number, _frame):
        record(f"{name}.cleanup", number)
        (HERE / name).touch()

    signal.signal(signal.SIGTERM, on_signal)
    return _hold(name)


@task()
def hold_twice(name):
    try:
        _hold(name)
    finally:
        _hold(f"{name}.cleanup")
        record("order", "cleaned up")


@task()
def allocate(size_mb):
    _ = b"x" * (size_mb << 20)
    return os.getpid()


@task()
def leave():
    sys.exit(1)


@task()
def nap(seconds):
    time.sleep(seconds)
    return "rested"


@task()
def publish_indirectly(name):
    (process := multiprocessing.get_context("fork").Process(target=note.delay, args=(name, "fork"))).start()
    process.join()
    subprocess.run([sys.executable, "-c", f"import {__name__} as m; m.note.delay({name!r}, 'program')"], check=True)
    threading.Timer(0.3, note.delay, (name, "thread")).start()
    return list(app.control.inspect().ping().values())


@task(rate_limit="2/s")
def limited():
    return time.time()


@task(rate_limit="0.04/h")
def daily():
    pass


@task(fogactors={"tier": "medium"})
def large():
    pass


@task(bind=True)
def hostname(self):
    return self.request.hostname


@task(fogactors={"at_once": 1})
def alone():
    began = time.time()
    time.sleep(0.3)
    return began, time.time()


@task(fogactors={"memory_mb": 200})
def hungry():
    hoard = b"x" * (400 << 20)
    time.sleep(30)
    return len(hoard)


class Audited(Task):
    def __call__(self, *args, **kwargs):
        return {"id": self.request.id, "value": super().__call__(*args, **kwargs)}


@task(base=Audited, bind=True)
def audited(self):
    return self.request.id


for _name in (
    *("celeryd_init", "worker_init", "after_setup_logger", "celeryd_after_setup", "worker_ready"),
    *("worker_process_init", "worker_shutting_down", "worker_process_shutdown", "worker_shutdown"),
):
    if "SHOP_WORKER" in os.environ:
        getattr(signals, _name).connect(lambda name=_name, **_: record("signals", name), weak=False)

if "SHOP_WORKER" in os.environ:
    socket.setdefaulttimeout(600)  # This must not affect the sockets of child processes.
    LOCK = (HERE / "log.lock").open("w")
    signals.celeryd_after_setup.connect(lambda instance, **_: instance.app.amqp.queues.select_add("added"), weak=False)
    signals.task_revoked.connect(lambda request, **_: record("revoked", request.id), weak=False)
    signals.task_revoked.connect(lambda request, signum, **_: record(f"{request.id}.signum", signum), weak=False)
    signals.after_task_publish.connect(lambda headers, **_: record("published", headers["id"]), weak=False)
    signals.task_failure.connect(lambda task_id, **_: record("failures", task_id), weak=False)
