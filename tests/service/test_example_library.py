"""Run examples/library on gunicorn, PostgreSQL, RabbitMQ and Redis, and disrupt it while books are in progress.

The example has no test hooks. Database triggers hold or fail its tasks, and Sentry is a server on loopback.
"""

from __future__ import annotations

import gzip
import json
import shutil
import threading
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager
from dataclasses import dataclass, field
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

import anyio
import httpx2
import pytest

from tests.contrib.django.django_environments import Project
from tests.services import PostgreSQL
from tests.services.server import free_ports
from tests.support.cache import ROOT
from tests.support.fog import Command, Services, apply_topology, connected
from tests.support.polling import eventually

pytestmark = [pytest.mark.services, pytest.mark.asyncio, pytest.mark.slow]

DEADLINE_S = 90
TRIGGER = """
CREATE TABLE held (word text);
CREATE FUNCTION disrupt() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
    WHILE EXISTS (SELECT FROM held WHERE strpos(NEW.text, word) > 0) LOOP PERFORM pg_sleep(0.05); END LOOP;
    IF TG_OP = 'UPDATE' AND NEW.text LIKE '%poison%' THEN RAISE 'poisoned'; END IF;
    RETURN NEW;
END $$;
CREATE TRIGGER disrupt_count BEFORE UPDATE ON books_chapter FOR EACH ROW EXECUTE FUNCTION disrupt();
CREATE TRIGGER disrupt_split BEFORE INSERT ON books_chapter FOR EACH ROW WHEN (NEW.text LIKE '%split%')
    EXECUTE FUNCTION disrupt();
"""
HELD_QUERIES = "SELECT query FROM pg_stat_activity WHERE wait_event = 'PgSleep'"
ABORT_QUERIES = """
SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE state = 'active' AND application_name = '{}'
"""
# The new release ignores one-letter words. It adds a parameter to a process task and to the tasks that it fans out to.
NEW_RELEASE = {
    "split.call(book_id)": "split.call(book_id, min_length=2)",
    "def split(book_id: int)": "def split(book_id: int, min_length: int = 1)",
    "count_words.call(chapter_id)": "count_words.call(chapter_id, min_length)",
    "def count_words(chapter_id: int)": "def count_words(chapter_id: int, min_length: int = 1)",
    'r"\\w+"': 'rf"\\w{{{min_length},}}"',
}
UPLOAD_IN_PROCESS = """
from django.core.files.base import ContentFile
from django.test import Client
from mysite.jobs import jobs
client = Client(SERVER_NAME="localhost")
path = client.post("/", {"file": ContentFile(b"# One\\n# Two words", "book.md")}).url
jobs.blocking.flow(client.get(path).json()["flow_id"]).result(timeout=60)
print(*map(client.get(path).json().get, ("status", "words")))
"""
CHAPTERS = 6
WORDS = {"old": 3 * CHAPTERS, "new": 2 * CHAPTERS}


@contextmanager
def sentry_server() -> Iterator[tuple[str, list[dict[str, Any]]]]:
    """Yield a DSN, and the list of the error events that have been sent to it."""
    events: list[dict[str, Any]] = []

    class Handler(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            envelope = gzip.decompress(self.rfile.read(int(self.headers["Content-Length"])))
            _, *items = map(json.loads, envelope.splitlines())
            events.extend(item for head, item in zip(items[::2], items[1::2], strict=True) if head["type"] == "event")
            self.send_response(200)
            self.end_headers()

        def log_message(self, *_: object) -> None:
            pass

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        try:
            yield f"http://key@127.0.0.1:{server.server_port}/1", events
        finally:
            server.shutdown()


def release(interpreter: Path, folder: Path, changes: dict[str, str], **variables: str) -> Project:
    """Copy the example to a directory, with the given changes to its tasks."""
    shutil.copytree(ROOT / "examples/library", folder)
    source = (folder / "books/tasks.py").read_text()
    for before, after in changes.items():
        assert before in source
        source = source.replace(before, after)
    (folder / "books/tasks.py").write_text(source)
    return Project(interpreter, folder, SENTRY_RELEASE=folder.name, PGAPPNAME=folder.name, **variables)


@dataclass
class Site:
    """A deployment of the example, and the outcomes that the test expects from it.

    Attributes:
        words: The expected word count of each valid book, by URL path.
        failures: The task, the exception and the release that each invalid book must report, by flow ID.
    """

    releases: dict[str, Project]
    database: PostgreSQL
    client: httpx2.AsyncClient
    events: list[dict[str, Any]]
    web: Command | None = None
    web_release: str = ""
    words: dict[str, int] = field(default_factory=dict)
    failures: dict[str, tuple[str, str, str]] = field(default_factory=dict)

    async def switch_web(self, name: str) -> None:
        """Start a web server, send the traffic to it, and stop the previous one."""
        address = f"127.0.0.1:{free_ports()}"
        web = self.releases[name].start("-m", "gunicorn", "mysite.wsgi", "--bind", address, "--workers", "2")
        await web.line("Listening at", DEADLINE_S)
        self.client.base_url = f"http://{address}"
        (await self.client.get("/")).raise_for_status()  # This also sets the CSRF cookie.
        if self.web is not None:
            await self.stop(self.web)
        self.web, self.web_release = web, name

    async def start_worker(self, name: str) -> Command:
        worker = self.releases[name].start("-m", "fogactors", "worker", "mysite.jobs:jobs", "--concurrency", "8")
        await worker.line(" is up ", DEADLINE_S)
        return worker

    async def stop(self, command: Command) -> None:
        assert (await command.stop(DEADLINE_S)).code == 0

    async def interrupt(self, worker: Command, name: str) -> None:
        """Stop the worker of a release while its tasks are held, and abort their queries so that they must rerun."""
        worker.process.terminate()
        await eventually(lambda: len(worker.logged("ThreadAbandoned")) == 2, "the drain timeout", DEADLINE_S)
        await self.database.query(ABORT_QUERIES.format(name))
        assert (await worker.wait(DEADLINE_S)).code == 0

    async def post(self, content: bytes) -> str:
        form = {"csrfmiddlewaretoken": self.client.cookies["csrftoken"]}
        response = await self.client.post("/", data=form, files={"file": ("book.md", content)})
        assert response.status_code == 302, response.text
        return response.headers["Location"]

    async def upload(self, word: str = "plain", chapters: int = CHAPTERS) -> str:
        """Upload a valid book in which every chapter contains `word`, and return its path."""
        path = await self.post((f"# Chapter\na {word}\n" * chapters).encode() or b"\n")
        self.words[path] = WORDS[self.web_release] * chapters // CHAPTERS
        return path

    async def finished(self, path: str) -> dict[str, Any]:
        with anyio.fail_after(DEADLINE_S):
            while (book := (await self.client.get(path)).raise_for_status().json())["status"] == "processing":  # noqa: ASYNC110
                await anyio.sleep(0.1)
        return book

    async def check_books(self) -> None:
        for path, words in self.words.items():
            book = await self.finished(path)
            assert (book["status"], book["words"]) == ("ready", words), (path, book)

    async def check_failures(self, worker_release: str) -> None:
        """Make one task fail in a child process and another in a thread, and wait for their error handlers."""
        for content, task, error in (
            (b"\xff", "split", "UnicodeDecodeError"),
            (b"# One\nfine\n# Two\npoison\n", "count_words", "ProgrammingError"),
        ):
            book = await self.finished(await self.post(content))
            assert book["status"] == "failed"
            assert book["error"].endswith(error)
            self.failures[book["flow_id"]] = f"books.tasks.{task}", error, worker_release
        await eventually(lambda: len(self.events) >= len(self.failures), "the Sentry events")

    @asynccontextmanager
    async def in_progress(self) -> AsyncIterator[None]:
        """Upload two books, and hold one in `split` and the other in `count_words` until the block exits."""
        await self.database.query("INSERT INTO held VALUES ('split'), ('count')")
        for word, statement, queries in (("split", "INSERT", 1), ("count", "UPDATE", 2)):
            await self.upload(word, chapters=2)
            with anyio.fail_after(DEADLINE_S):
                while (await self.database.query(HELD_QUERIES)).count(statement) < queries:  # noqa: ASYNC110
                    await anyio.sleep(0.1)
        yield
        await self.database.query("DELETE FROM held")


async def test_site_survives_database_restart_deploy_and_rollback(
    django_python: Path, postgresql: PostgreSQL, bare: Services, tmp_path: Path
):
    await apply_topology(bare)
    variables = {**bare.environment(), **postgresql.variables(), "PGDATABASE": "postgres", "SECRET_KEY": "test"}
    variables["FOGACTORS_EXECUTOR__DRAIN_S"] = "0.5"
    with (
        sentry_server() as (dsn, events),
        release(django_python, tmp_path / "old", {}, SENTRY_DSN=dsn, **variables) as old,
        release(django_python, tmp_path / "new", NEW_RELEASE, SENTRY_DSN=dsn, **variables) as new,
    ):
        await old.run("manage.py", "migrate")
        await postgresql.query(TRIGGER)
        async with httpx2.AsyncClient(trust_env=False, timeout=DEADLINE_S) as client:
            site = Site({"old": old, "new": new}, postgresql, client, events)
            await site.switch_web("old")
            worker = await site.start_worker("old")
            await restart_database(site, worker)
            worker = await deploy(site, worker)
            worker = await roll_back(site, worker)
            await site.stop(worker)  # This flushes any events that the worker should not have captured.
    async with connected(bare) as bus:
        assert (await bus.inspect("dlq")).ready == len(site.failures)
    assert sorted(map(describe, events)) == sorted((flow, *failure) for flow, failure in site.failures.items())


async def test_site_runs_without_any_servers(django_python: Path, tmp_path: Path):
    with release(django_python, tmp_path / "development", {}, FOGACTORS_URL="memory://") as project:
        await project.run("manage.py", "migrate")
        assert (await project.run("manage.py", "shell", "-v0", "-c", UPLOAD_IN_PROCESS)).split() == ["ready", "3"]


async def restart_database(site: Site, worker: Command) -> None:
    await site.upload(chapters=0)
    await site.upload()
    await site.check_books()  # The threads and the child process now have persistent connections.
    async with site.in_progress():
        await site.database.restart()
        await worker.line("OperationalError")
    await site.upload()
    await site.check_books()
    await site.check_failures("old")


def unknown_tasks(worker: Command) -> set[str]:
    return {line["name"] for line in worker.logged("MessageUnknown") if line["kind"] == "task"}


async def deploy(site: Site, old_worker: Command) -> Command:
    async with site.in_progress():
        await site.switch_web("new")  # The web server goes first, which is the harder order.
        await site.upload()
        await eventually(lambda: unknown_tasks(old_worker), "a new task to reach the old worker", DEADLINE_S)
        new_worker = await site.start_worker("new")
        await site.upload()
        await site.interrupt(old_worker, "old")
    await site.check_books()
    await site.check_failures("new")
    return new_worker


async def roll_back(site: Site, new_worker: Command) -> Command:
    async with site.in_progress():
        await site.switch_web("old")
        old_worker = await site.start_worker("old")
        await site.interrupt(new_worker, "new")
    await eventually(lambda: len(unknown_tasks(old_worker)) == 2, "both tasks to reach the old worker")
    assert (await site.finished(await site.upload()))["status"] == "ready"
    await site.check_failures("old")
    # The interrupted tasks have the new argument, so they wait until a new worker is available again.
    new_worker = await site.start_worker("new")
    await site.check_books()
    await site.stop(new_worker)
    return old_worker


def describe(event: dict[str, Any]) -> tuple[str, ...]:
    """Return an event's flow ID, task name, exception type and release, after checking the rest of its context."""
    assert "fogactors" in event["contexts"], event
    tags, exception = event["tags"], event["exception"]["values"][-1]
    assert tags["fogactors.id"].startswith(tags["fogactors.flow_id"])
    assert (tags["fogactors.kind"], str(tags["fogactors.attempt"])) == ("task", "1")
    assert tags["fogactors.name"] in [
        f"{each['module']}.{each['function']}" for each in exception["stacktrace"]["frames"]
    ]
    return tags["fogactors.flow_id"], tags["fogactors.name"], exception["type"], event["release"]
