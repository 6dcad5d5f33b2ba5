"""Test `fogactors up` together with other commands run by the same user."""

from __future__ import annotations

import json
import shutil
import socket
import sqlite3
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from unittest.mock import Mock
from urllib.request import urlopen

import psutil
import pytest

from fogactors.embedded.journal import NAME, VERSION
from fogactors.errors import ConfigError
from fogactors.runtime.config.token import encode_token
from fogactors.runtime.discovery import data_directory
from tests.cli.test_cli import start, wait_line
from tests.support.errors import Mentions, raises
from tests.support.polling import eventually_sync

pytestmark = pytest.mark.system

TASKS = """
import asyncio

from fogactors import task


@task
async def add(a: int, b: int) -> int:
    return a + b


@task
async def fails() -> None:
    raise ValueError("no luck")


@task
async def sleeps() -> None:
    await asyncio.sleep(60)
"""


SHOP = """
import asyncio
import os
from collections.abc import AsyncIterator
from pathlib import Path

from fogactors import Service, use

shop = Service("shop")


@shop.resource
async def mark() -> AsyncIterator[Path]:
    Path("mark").touch(exist_ok=not Path("shut").exists())
    yield Path("mark")
    Path("mark").unlink()


@shop.task
async def process() -> int:
    return os.getpid()


@shop.task
async def submits() -> int:
    return await (await process.submit()).result(timeout=10)


@shop.task
def submits_and_blocks() -> int:
    return shop.blocking.submit(process).result(timeout=10)


@shop.task
async def drains(mark: Path = use(mark)) -> None:
    Path("began").touch()
    await asyncio.sleep(0.5)
    Path("ended").write_text(f"mark: {mark.exists()}")


@shop.rpc
async def called() -> int:
    return os.getpid()


async def main() -> None:
    async with shop:
        where = await (await process.submit()).result(timeout=10)
    print("ran in this process" if where == os.getpid() else "ran in another process")


if __name__ == "__main__":
    asyncio.run(main())
"""


@pytest.fixture
def here(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    (tmp_path / "jobs.py").write_text(TASKS)
    (tmp_path / "actors.toml").write_text('[bus]\nurl = "memory://"\n')  # the default, as in the reference config file
    monkeypatch.chdir(tmp_path)
    return tmp_path


def pids_of(command: subprocess.Popen[str]) -> list[int]:
    """Return the IDs of a command's worker processes and its other descendants."""
    return [each.pid for each in psutil.Process(command.pid).children(recursive=True)]


@contextmanager
def running(*words: str, until: str) -> Iterator[subprocess.Popen[str]]:
    """Start a command, wait for a line that contains `until`, and keep it running for the test."""
    process = start(*words)
    try:
        wait_line(process, until)
        yield process
    finally:
        process.terminate()
        process.communicate(timeout=20)


@pytest.fixture
def up(here: Path) -> Iterator[subprocess.Popen[str]]:
    with running("up", "--memory", "-i", "jobs", until="the server is up") as process:
        yield process


@pytest.fixture
def shop(here: Path) -> Iterator[subprocess.Popen[str]]:
    """Provide a `fogactors up` that also runs a service's worker."""
    (here / "shop.py").write_text(SHOP)
    with running("up", "shop:shop", "--memory", until="worker-shop is up") as process:
        yield process


def fog(*words: str) -> str:
    """Run a command in a subprocess and return its output."""
    return run("-m", "fogactors", *words)


def run(*words: str) -> str:
    command = [sys.executable, *words]
    done = subprocess.run(command, capture_output=True, text=True, timeout=30, check=False)
    return done.stdout + done.stderr


@pytest.mark.slow
@pytest.mark.usefixtures("up")
def test_commands_run_by_same_user_discover_up_instance():
    assert "tier-executor" in fog("ping")
    assert fog("submit", "jobs.add", "a=1", "b=2", "-i", "jobs") == "3\n"
    assert "jobs.fails failed after 1 attempt: ValueError: no luck" in fog("submit", "jobs.fails", "-i", "jobs")
    [letter] = json.loads(fog("dlq", "list", "--json"))
    assert letter["name"] == "jobs.fails"
    assert {beat["role"] for beat in json.loads(fog("nodes", "--json"))} == {"up", "tier-executor"}


@pytest.mark.slow
@pytest.mark.usefixtures("here")
def test_up_without_tasks_leaves_work_to_external_executors():
    with (
        running("up", "--memory", until="the server is up"),
        running("run", "tier-executor", "--tier", "light", "-i", "jobs", until="tier-executor is up"),
    ):
        assert {fog("submit", "jobs.add", "a=1", "b=2", "-i", "jobs") for _ in range(4)} == {"3\n"}


@pytest.mark.slow
@pytest.mark.usefixtures("up")
def test_task_outlives_submitting_command():
    task_id = fog("submit", "jobs.sleeps", "-i", "jobs", "--no-wait").strip()
    assert "jobs.sleeps" in fog("task", "status", task_id)
    assert "cancelled" in fog("task", "cancel", task_id)


@pytest.mark.slow
@pytest.mark.usefixtures("up")
def test_misspelled_task_is_not_answered_with_advice_to_import():
    error = fog("submit", "jobs.ad", "-i", "jobs")
    assert "jobs.add" in error
    assert "--import" not in error


@pytest.mark.slow
@pytest.mark.usefixtures("up")
def test_metrics_sink_has_a_default_port():
    with running("run", "metrics-sink", until="metrics-sink is up"), urlopen("http://127.0.0.1:9464/metrics") as page:
        assert b"fogactors_" in page.read()


def test_workers_reconnect_after_up_restarts(up: subprocess.Popen[str], here: Path):
    (here / "shop.py").write_text(SHOP)
    with running("worker", "shop:shop", until="worker-shop is up") as worker:
        up.terminate()
        up.communicate(timeout=20)
        with running("up", "--memory", until="the server is up"):
            assert int(fog("submit", "--service", "shop:shop", "process")) in pids_of(worker)


def test_second_memory_instance_in_one_directory_is_rejected(up: subprocess.Popen[str]):
    assert fog("up", "--memory") == Mentions(up.pid)


# -- service workers


@pytest.mark.slow
@pytest.mark.parametrize("task", ["process", "submits", "submits_and_blocks"])
def test_up_runs_service_tasks(shop: subprocess.Popen[str], task: str):
    assert int(fog("submit", "--service", "shop:shop", task)) in pids_of(shop)


def test_up_serves_service_calls(shop: subprocess.Popen[str]):
    call = "from shop import called, shop; shop.blocking.connect(); print(shop.blocking.call(called))"
    assert int(run("-c", call)) in pids_of(shop)


def test_tasks_drain_before_service_resources_close(shop: subprocess.Popen[str], here: Path):
    fog("submit", "--service", "shop:shop", "drains", "--no-wait")
    eventually_sync((here / "began").exists, "the task started")
    shop.terminate()
    shop.communicate(timeout=20)
    assert (here / "ended").read_text() == "mark: True"
    assert not (here / "mark").exists()


def test_up_starts_broker_without_waiting_for_service_resources(here: Path):
    (here / "shop.py").write_text(SHOP)
    for name in ("mark", "shut"):
        (here / name).touch()
    with running("up", "shop:shop", "--memory", until="the server is up") as process:
        wait_line(process, "resource mark")
        assert "dlq-reaper" in fog("ping")
        (here / "shut").unlink()
        wait_line(process, "worker-shop is up")


def test_duplicate_service_names_are_rejected(here: Path):
    for module in ("one", "two"):
        (here / f"{module}.py").write_text(SHOP)
    assert fog("up", "one:shop", "two:shop") == (Mentions("fogactors:", "shop"))


def test_up_rejects_a_service_that_has_its_own_broker_url(here: Path):
    (here / "shop.py").write_text(SHOP.replace('Service("shop")', 'Service("shop", url="amqp://rabbitmq1")'))
    assert fog("up", "shop:shop") == (Mentions("shop", "url=", "fogactors worker"))


# -- systemd


def test_up_notifies_systemd_when_ready(here: Path, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setenv("NOTIFY_SOCKET", "notify")
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as notices:
        notices.bind("notify")
        notices.settimeout(20)
        with running("up", "--memory", until="listening on"):
            assert notices.recv(100) == b"READY=1"


def test_unit_file_runs_command_with_its_options(here: Path):
    lines = fog("up", "-i", "jobs", "--data", 'my "100%" $data', "--service-file").splitlines()
    python = f'"{sys.executable}"' if " " in sys.executable else sys.executable
    start = rf'ExecStart={python} -m fogactors up -i jobs --data "my \"100%%\" $$data"'
    assert {start, f"WorkingDirectory={here}", "Type=notify"} <= set(lines)


@pytest.mark.skipif(shutil.which("systemd-analyze") is None, reason="this machine has no systemd")
def test_systemd_accepts_unit_file(here: Path):
    (here / "fogactors.service").write_text(fog("up", "--service-file"))
    verify = ["systemd-analyze", "verify", "--man=no", "./fogactors.service"]
    done = subprocess.run(verify, capture_output=True, text=True, timeout=60, check=False)
    assert (done.returncode, done.stderr) == (0, "")


# -- data directory


@pytest.fixture
def data(here: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setenv("XDG_DATA_HOME", str(here / "data"))
    return here / "data/fogactors/up"


def test_site_that_restarts_without_uplink_warns_about_backlog(here: Path, data: Path):
    (here / "shop.py").write_text(SHOP)
    with running("up", "--join", encode_token("amqp://site.north:secret@127.0.0.1:1"), until="the server is up"):
        submit = "from shop import *\nasync def go():\n async with shop: await process.submit()\nasyncio.run(go())"
        run("-c", submit)
    with running("up", until=str(data)) as process:
        assert process.stderr is not None
        assert process.stderr.readline() == Mentions("1 message", "--join")


@pytest.mark.slow
def test_site_warns_about_the_backlog_of_another_site(here: Path):
    (here / "shop.py").write_text(SHOP)
    north, south = (encode_token(f"amqp://site.{name}:secret@127.0.0.1:1") for name in ("north", "south"))
    with running("up", "--join", north, until="the server is up"):
        run("-c", "from shop import *\nasync def go():\n async with shop: await process.submit()\nasyncio.run(go())")
    with running("up", "--join", south, until="the backlog was written by site north"):
        pass


def test_second_instance_on_same_data_directory_exits_with_pid_of_first(data: Path):
    with running("up", until="the server is up") as first:
        second = start("up")
        _, err = second.communicate(timeout=20)
    assert second.returncode == 2
    assert err == (Mentions(data, first.pid, "--data", "--memory"))


@pytest.mark.parametrize("version", [5, VERSION + 1])
def test_data_of_another_version_is_rejected_and_left_unchanged(tmp_path: Path, version: int):
    path = tmp_path / NAME
    with closing(sqlite3.connect(path)) as connection:
        connection.executescript(f"PRAGMA journal_mode = WAL; CREATE TABLE t (value); PRAGMA user_version = {version}")
    before = path.read_bytes()
    process = start("up", "--data", str(tmp_path))
    _, err = process.communicate(timeout=20)
    assert process.returncode == 2
    assert err == Mentions(path, f"format {version}", f"format {VERSION}", "--data")
    assert {each.name: each.read_bytes() for each in tmp_path.glob(f"{NAME}*")} == {NAME: before}


def test_unwritable_data_directory_prints_one_line_with_fix(data: Path):
    data.parent.parent.touch()  # a file in place of a directory blocks even root
    assert fog("up") == (Mentions(data, "Not a directory", "--data", "--memory"))


def test_missing_home_directory_is_reported_with_fix(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.delenv("XDG_DATA_HOME")
    monkeypatch.setattr(Path, "home", Mock(side_effect=RuntimeError))
    with raises(ConfigError, "home"):
        data_directory()


def test_up_starts_its_own_broker_regardless_of_client_url(here: Path, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setenv("FOGACTORS_URL", "amqp://up:old@127.0.0.1:1")
    with running("up", "--memory", until="listening on"):
        pass


@pytest.mark.slow
def test_ping_suggests_restart_or_forget_after_up_is_killed(up: subprocess.Popen[str]):
    up.kill()
    up.wait()
    assert fog("ping") == Mentions("fogactors up", "fogactors forget")


def test_damage_at_run_time_causes_a_restart_and_is_reported(here: Path):
    (here / "texts.py").write_text("from fogactors import task\n@task\nasync def text() -> str: return '1007' * 500\n")
    words, path = ("up", "-i", "texts", "--data", "data"), here / "data" / NAME
    with running(*words, until="the server is up"):
        task_id = fog("submit", "texts.text", "-i", "texts", "--no-wait").strip()
        eventually_sync(lambda: "succeeded" in fog("task", "status", task_id), "the result")
    with running(*words, until="the server is up") as process:
        damaged = path.read_bytes().replace(b"10071007", b"90071007")
        with path.open("r+b") as file:
            file.write(damaged)
        assert "9007" not in fog("task", "status", task_id)
        wait_line(process, "the data file was damaged")
        wait_line(process, "the server is up")
        assert fog("status") == Mentions("data was damaged", "store entries")
        assert "acknowledged 1 report" in fog("damage", "acknowledge")
        assert "no damage found" in fog("damage")
