"""Test the blocking API under gunicorn, uWSGI and gevent."""

from __future__ import annotations

import json
import os
import re
import shutil
import signal
import socket
import subprocess
import sys
import sysconfig
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from textwrap import dedent
from typing import Any
from urllib.request import ProxyHandler, build_opener

import anyio
import psutil
import pytest

from tests.support.cache import ROOT, cached, environment
from tests.support.errors import Mentions
from tests.support.fog import Command, Fog, Services
from tests.support.polling import TIMEOUT_S, eventually_sync, have_exited

pytestmark = pytest.mark.services

# pyuwsgi is uWSGI built as an extension module. The `uwsgi` package needs libpython, which some Python builds omit.
PACKAGES = ["gevent", "gunicorn", "pyuwsgi"]
# The servers would kill a worker that hangs at exit. Their timeouts are long, so that the test fails first.
GUNICORN = "gunicorn --bind fd://{fd} --graceful-timeout 600 --timeout 600 "
UWSGI = "uwsgi --http-socket fd://{fd} --home {home} --need-app --die-on-term --worker-reload-mercy 600 --module web "
UWSGI += "--binary-path {home}/bin/python "  # A reload would otherwise run Python outside the virtual environment.
SERVERS = {
    "sync-preload": GUNICORN + "--workers 2 --preload web",
    "gevent-preload": GUNICORN + "-k gevent --preload web",
    "uwsgi-master": UWSGI + "--master --processes 2",
}
MORE_SERVERS = {
    "uwsgi-no-master": UWSGI + "--processes 2",
    "gevent-preload-patched": GUNICORN + "-k gevent --preload patched",
    "gevent": GUNICORN + "-k gevent web",
    "sync": GUNICORN + "--workers 2 web",
    "gthread": GUNICORN + "--threads 4 web",
    "gthread-preload": GUNICORN + "--threads 4 --preload web",
    "uwsgi": UWSGI,
    "uwsgi-lazy": UWSGI + "--master --processes 2 --lazy-apps",
    "uwsgi-lazy-no-master": UWSGI + "--processes 2 --lazy-apps",
    "uwsgi-threads": UWSGI + "--master --processes 2 --threads 4",
    "uwsgi-fork-hooks": UWSGI + "--master --processes 2 --py-call-uwsgi-fork-hooks",
}


@pytest.fixture(scope="module")
def home() -> Path:
    """Return an environment with the servers. It uses the dependencies of fogactors from this one."""
    return anyio.run(cached, "web", "\n".join((sys.version, *PACKAGES)), lambda folder: environment(folder, PACKAGES))


@pytest.fixture(scope="module")
def folder(services: Services, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    """Provide the application's directory, and run a worker for its service."""
    fog = Fog(services, tmp_path_factory.mktemp("site"))
    shutil.copy(Path(__file__).with_name("web_app.py"), fog.folder)
    (fog.folder / "web.py").write_text("import web_app\napplication = web_app.create()\n")
    (fog.folder / "patched.py").write_text("import gevent.monkey\ngevent.monkey.patch_all()\nfrom web import *\n")
    try:
        anyio.run(fog.start("worker", "web_app:shop").line, " is up ")
        yield fog.folder
    finally:
        fog.clean_up()


class Site:
    """A runner for one web server or program at a time."""

    def __init__(self, home: Path, folder: Path, services: Services, listener: socket.socket) -> None:
        self.folder = folder
        self.server: Command | None = None
        self._home = home
        self._listener = listener
        inherited = {name: value for name, value in os.environ.items() if not name.startswith("FOGACTORS_")}
        # With a host name, the event loop starts threads for DNS lookups.
        urls = {name: url.replace("127.0.0.1", "localhost") for name, url in services.environment().items()}
        path = os.pathsep.join((str(ROOT), sysconfig.get_path("purelib")))
        self._env = inherited | {"FOGACTORS_STORE__URL": urls["FOGACTORS_BUS__URL"]} | urls
        self._env |= {"PYTHONPATH": path, "HOME": str(folder)}

    def start(self, command: str) -> Command:
        fd, log = self._listener.fileno(), self.folder / "server.log"
        program, *words = (word.format(fd=fd, home=self._home) for word in command.split())
        with log.open("wb") as to:
            process = subprocess.Popen(
                [self._home / "bin" / program, *words],
                cwd=self.folder,
                env=self._env,
                stdin=subprocess.DEVNULL,
                stdout=to,
                stderr=to,
                pass_fds=[fd],
                start_new_session=True,
            )
        self.server = Command(process, Path(os.devnull), log)
        return self.server

    def run(self, text: str) -> str:
        """Run a Python program, and return its output."""
        (self.folder / "program.py").write_text(dedent(text))
        done = anyio.run(self.start("python program.py").wait)
        assert done.code == 0, done.err
        return done.err

    def get(self, path: str) -> Any:
        url = f"http://127.0.0.1:{self._listener.getsockname()[1]}{path}"
        try:
            with build_opener(ProxyHandler({})).open(url, timeout=TIMEOUT_S) as response:
                return json.load(response)
        except OSError as error:
            raise AssertionError(f"{path}: {error} from {self.server}") from None


@pytest.fixture
def site(home: Path, folder: Path, services: Services) -> Iterator[Site]:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        site = Site(home, folder, services, listener)
        yield site
        if site.server is not None:
            site.server.process.send_signal(signal.SIGSTOP)  # Otherwise, it would replace the killed workers.
            site.server.clean_up()


@pytest.mark.slow
@pytest.mark.parametrize("name", [*SERVERS, *(pytest.param(name, marks=pytest.mark.slow) for name in MORE_SERVERS)])
def test_server_serves_reloads_and_stops(site: Site, name: str):
    command = (SERVERS | MORE_SERVERS)[name]
    server = site.start(command)

    def wait_until_loaded() -> None:
        if "--lazy-apps" in command:  # uWSGI would interrupt a worker that is still loading the application.
            eventually_sync(lambda: server.err.count(" ready in ") % 2 == 0, "the start of both workers")

    with ThreadPoolExecutor(8) as clients:
        pages = list(clients.map(site.get, ["/"] * 16))
    assert site.get("/follow") == "cancelled"
    if name.startswith("uwsgi") and "--master" not in command:
        wait_until_loaded()
        workers = server.children()
        os.killpg(server.process.pid, signal.SIGTERM)
    else:
        workers = [psutil.Process(page["pid"]) for page in pages]
        server.process.send_signal(signal.SIGHUP)
        eventually_sync(lambda: have_exited(workers), "the exit of the old workers")
        pages.append(site.get("/"))
        wait_until_loaded()
        workers = server.children()
        server.process.terminate()
    log = anyio.run(server.wait).err
    eventually_sync(lambda: have_exited(workers), "the exit of the workers")
    ids = [each for page in pages for each in page["ids"]]
    assert len(set(ids)) == len(ids)
    assert not re.search("Traceback|Exception ignored|Task was destroyed", log), log


@pytest.mark.slow
@pytest.mark.parametrize("name", ["gevent", "gevent-preload"])
def test_waiting_request_does_not_block_other_greenlets(site: Site, name: str):
    for each in ("waiting", "released"):
        (site.folder / each).unlink(missing_ok=True)
    site.start((SERVERS | MORE_SERVERS)[name])
    with ThreadPoolExecutor() as clients:
        waiting = clients.submit(site.get, "/wait")
        eventually_sync((site.folder / "waiting").exists, "the start of the task")
        site.get("/release")
        waiting.result()


def test_uwsgi_master_has_no_background_thread(site: Site):
    server = site.start(SERVERS["uwsgi-master"])
    assert site.get("/subscribe") == [Mentions("subscribe()", "--lazy-apps"), "subscribed"]
    assert psutil.Process(server.process.pid).num_threads() == 1


def test_loop_greenlet_does_not_run_in_forked_child(site: Site):
    output = site.run(
        """
        import gevent.monkey
        gevent.monkey.patch_all()
        import anyio, os, sys, time
        from fogactors.service.blocking.loop import current
        from web_app import double, shop

        pids = set()

        async def tick():
            while True:
                pids.add(os.getpid())
                await anyio.sleep(0.001)

        handle = shop.blocking.submit(double, 1)
        current().start(tick)
        if os.fork() == 0:
            assert handle.result(timeout=10) == 2
            sys.exit(os.getpid() in pids)
        assert os.wait()[1] == 0
        assert handle.result(timeout=10) == 2
        """
    )
    assert "Traceback" not in output


def test_event_loop_in_another_greenlet_does_not_affect_background_loop(site: Site):
    site.run(
        """
        import gevent.monkey
        gevent.monkey.patch_all()
        import asyncio, threading
        from fogactors.service.blocking.loop import current

        entered, started, exited = threading.Event(), threading.Event(), threading.Event()

        async def numbers():
            yield 1
            yield 2

        async def background():
            while not entered.is_set():
                await asyncio.sleep(0.001)
            await anext(generator := numbers())
            started.set()
            while not exited.is_set():
                await asyncio.sleep(0.001)
            return await anext(generator, "closed")

        async def other():
            entered.set()
            assert started.wait(10)

        call = current().start(background)
        asyncio.run(other())
        exited.set()
        assert call.result(10) == 2
        """
    )


def test_gevent_can_patch_after_first_use(site: Site):
    output = site.run(
        """
        from web_app import double, shop
        shop.blocking.submit(double, 0).result(timeout=10)
        import gevent.monkey
        gevent.monkey.patch_all()
        import gevent.pool

        results = gevent.pool.Pool().map(lambda n: shop.blocking.submit(double, n).result(timeout=10), range(50))
        assert results == list(range(0, 100, 2))
        """
    )
    assert "Traceback" not in output


def test_handler_can_use_blocking_api_if_gevent_patches_after_import(site: Site):
    site.run(
        """
        from fogactors.contrib.compat.blocking import EventBus
        import gevent.monkey
        gevent.monkey.patch_all()

        with EventBus("memory://") as bus:
            bus.subscribe("ping", lambda event: bus.publish("pong"))
            bus.subscribe("pong", lambda event: bus.stop())
            bus.publish("ping")
            bus.start_consuming()
        """
    )
