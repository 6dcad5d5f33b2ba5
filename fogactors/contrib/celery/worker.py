"""Turn a Celery application into a service, and send the lifecycle signals of Celery's worker."""

from __future__ import annotations

import logging
import math
import os
import sys
from collections.abc import Generator, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from typing import Any, Final

import anyio
import anyio.to_thread
from celery import Celery, signals
from celery.app.utils import find_app
from celery.utils.nodenames import default_nodename
from celery.utils.time import rate
from msgspec.structs import replace

from fogactors.contrib.celery import beat
from fogactors.contrib.celery.internals import forbid_waiting
from fogactors.contrib.celery.message import SCHEME, TASK_OPTIONS, options_of, service_at, simplified, url_of
from fogactors.contrib.celery.tracer import CeleryTask, report_abort
from fogactors.errors import ConfigError
from fogactors.runtime.config.container import available_cores
from fogactors.runtime.config.load import env_name
from fogactors.runtime.config.settings import Settings
from fogactors.service.service import Service
from fogactors.tasks.resources import Resource, Use
from fogactors.tasks.task import Aborted, Limit, TaskOptions
from fogactors.tasks.times import SETTLE_MARGIN_S

NEVER: Final = 10**9
"""A task count that no child process reaches, which disables recycling."""
SIGNAL_S: Final = 3.0
"""The timeout for the receivers of `worker_shutting_down`, in seconds."""


class Worker:
    """A Celery application and its service. It is also the sender of the worker signals.

    Args:
        target: The application, as given to `celery --app`.
        queues: The queues to consume. Defaults to those in `task_queues`.
        pool: `prefork` or `threads`. Defaults to `worker_pool`.
        has_beat: Whether to run `beat_schedule`.

    Attributes:
        app: The Celery application.
        pool_cls: `prefork` or `threads`. Celery's Django integration reads this attribute.
    """

    def __init__(self, target: str, queues: Sequence[str] = (), pool: str | None = None, has_beat: bool = True) -> None:
        self.target = target
        self.hostname = default_nodename("")
        try:
            self.app: Any = find_app(target)
        except AttributeError as error:
            if "has no attribute 'celery'" not in str(error):
                raise
            self.app = None
        if not isinstance(self.app, Celery):
            raise ConfigError(f"{target} has no Celery application; pass the value that you give to `celery --app`")
        self.app.set_current()
        self.app.set_default()
        self.app.loader.init_worker()
        self.app.finalize(auto=True)
        self.service: Service = service_at(url_of(self.app) or SCHEME)
        self.app.amqp.queues.select(queues)
        for task in self.app.tasks.values():  # Celery 5.4 leaves these defaults to its pool.
            task.time_limit = task.time_limit or self.app.conf.task_time_limit
            task.soft_time_limit = task.soft_time_limit or self.app.conf.task_soft_time_limit
        self.pool_cls = pool or ("prefork" if self.app.conf.worker_pool in ("prefork", "processes") else "threads")
        self.has_beat = has_beat and not beat.uses_other_scheduler(self.app)

    def start(self) -> None:
        """Send the initialization signals, and define the tasks. The template process also calls this method."""
        options = {"queues": list(self.app.amqp.queues.consume_from), "pool": self.pool_cls}
        signals.celeryd_init.send(sender=self.hostname, instance=self, conf=self.app.conf, options=options)
        signals.worker_init.send(sender=self)
        is_prefork = self.pool_cls == "prefork"
        uses = {"child": Use(Resource[None](self.celery_child))} if is_prefork else {}
        for task in self.app.tasks.values():
            options = options_of(task)
            if unknown := options.keys() - set(TASK_OPTIONS):
                known = ", ".join(TASK_OPTIONS)
                raise ConfigError(f"task {task.name}: unknown fogactors option {min(unknown)}; the options are {known}")
            if task.rate_limit and not self.app.conf.worker_disable_rate_limits and (per_s := rate(task.rate_limit)):
                options.setdefault("rate", f"{per_s * 86_400:.3f}/d")
            limits: Any = {name: options.pop(name) for name in ("at_once", "rate") if name in options}
            definition = CeleryTask(self, task, "process" if is_prefork else "thread", TaskOptions(**options), uses)
            definition.limit = Limit.parse(limits, ())
            definition.find_service = lambda: self.service.internals
            self.service.internals.registry.add(definition)

    def prepare(self, settings: Settings) -> Service:
        """Finish configuring the service in a worker process, and derive its default settings from Celery's."""
        conf = self.app.conf
        service = self.service
        longest_s = settings.bus.max_time_limit_s
        signals.celeryd_after_setup.send(sender=self.hostname, instance=self, conf=conf)  # This may add queues.
        for each in service.internals.registry.definitions():
            limit_s = each.mode == "process" and self.app.tasks[each.name].time_limit
            each.settings = replace(each.settings, time_limit=limit_s or longest_s)
        slots = 1 if conf.worker_pool == "solo" else conf.worker_concurrency or math.ceil(available_cores())
        defaults = {"executor.concurrency": slots, "tasks.recycle_after": conf.worker_max_tasks_per_child or NEVER}
        if settings.source("executor.drain_s") == settings.source("shutdown.timeout_s") == "default":
            defaults |= {"executor.drain_s": longest_s, "shutdown.timeout_s": longest_s + SETTLE_MARGIN_S}
        os.environ.update({env_name(key): str(it) for key, it in defaults.items() if settings.source(key) == "default"})
        labels = {*settings.node.labels, *map(simplified, self.app.amqp.queues.consume_from)}
        os.environ[env_name("node.labels")] = ",".join(labels)
        service.internals.registry.on_abort = self._report
        service.resource(self.celery_worker)
        service.background(self.celery_signals)
        if self.has_beat:
            beat.declare(self)
        return service

    def celery_worker(self) -> Iterator[None]:
        """Send the startup and shutdown signals of a worker process."""
        self._set_up_logging()
        yield
        signals.worker_shutdown.send(sender=self)

    async def celery_signals(self) -> None:
        """Send signals when the worker starts and stops consuming. Their receivers may block."""
        await anyio.to_thread.run_sync(partial(signals.worker_ready.send, sender=self), abandon_on_cancel=True)
        try:
            await anyio.sleep_forever()
        finally:
            send = partial(signals.worker_shutting_down.send, self.hostname, sig="SIGTERM", how="Warm", exitcode=0)
            with anyio.move_on_after(SIGNAL_S, shield=True):
                await anyio.to_thread.run_sync(send, abandon_on_cancel=True)

    def celery_child(self) -> Iterator[None]:
        """Send the startup and shutdown signals of a child process."""
        forbid_waiting()
        self._set_up_logging()
        self.app.loader.init_worker_process()
        signals.worker_process_init.send(sender=None)
        yield
        signals.worker_process_shutdown.send(sender=None, pid=os.getpid(), exitcode=0)

    def _set_up_logging(self) -> None:
        options = {"loglevel": logging.root.level, "logfile": None, "colorize": False}
        if (trace := logging.getLogger("celery.app.trace")).level == logging.NOTSET:
            trace.setLevel(logging.WARNING)  # By default, Celery does not log each success either.
        if not signals.setup_logging.send(None, format=self.app.conf.worker_log_format, **options):
            signals.after_setup_logger.send(
                None, logger=logging.root, format=self.app.conf.worker_log_format, **options
            )
            logger = logging.getLogger("celery.task")
            format_ = self.app.conf.worker_task_log_format
            signals.after_setup_task_logger.send(None, logger=logger, format=format_, **options)

    def _report(self, aborted: Aborted) -> None:
        with self.outside_task():
            report_abort(self, aborted)

    @contextmanager
    def outside_task(self) -> Generator[None]:
        """Run the application's code in a thread, and then close the database connections that Django has opened."""
        try:
            yield
        finally:
            if "django.db" in sys.modules and sys.modules["django.conf"].settings.configured:
                sys.modules["django.db"].connections.close_all()
