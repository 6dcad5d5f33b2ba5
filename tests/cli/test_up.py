"""`fogactors up` as the other commands of its user see it."""

from __future__ import annotations

import json
import shutil
import socket
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from unittest.mock import Mock

import pytest

from fogactors.errors import ConfigError
from fogactors.runtime.discovery import data_directory
from tests.cli.test_cli import start, wait_line
from tests.support.errors import Mentions, raises
from tests.support.polling import eventually_sync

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
    (tmp_path / "actors.toml").write_text('[bus]\nurl = "memory://"\n')  # the default, as in the file that lists all
    monkeypatch.chdir(tmp_path)
    return tmp_path


@contextmanager
def running(*words: str, until: str) -> Iterator[subprocess.Popen[str]]:
    """Run a command until the end of the test, and wait for a line of it."""
    process = start(*words)
    try:
        wait_line(process, until)
        yield process
    finally:
        process.terminate()
        process.communicate(timeout=20)


@pytest.fixture
def up(here: Path) -> Iterator[subprocess.Popen[str]]:
    with running("up", "--no-live", "--memory", "-i", "jobs", until="up is up") as process:
        yield process


@pytest.fixture
def shop(here: Path) -> Iterator[subprocess.Popen[str]]:
    """A `fogactors up` that runs the worker of a service, too."""
    (here / "shop.py").write_text(SHOP)
    with running("up", "shop:shop", "--no-live", "--memory", until="worker-shop is up") as process:
        yield process


def fog(*words: str) -> str:
    """Run a command as a process of its own; what it prints."""
    return run("-m", "fogactors", *words)


def run(*words: str) -> str:
    command = [sys.executable, *words]
    done = subprocess.run(command, capture_output=True, text=True, timeout=30, check=False)
    return done.stdout + done.stderr


@pytest.mark.usefixtures("up")
def test_commands_of_the_same_user_find_it():
    assert "tier-executor-light" in fog("ping")
    assert fog("submit", "jobs.add", "a=1", "b=2", "-i", "jobs") == "3\n"
    assert "jobs.fails failed after 1 attempt: ValueError: no luck" in fog("submit", "jobs.fails", "-i", "jobs")
    [letter] = json.loads(fog("dlq", "list", "--json"))
    assert letter["name"] == "jobs.fails"
    assert {beat["role"] for beat in json.loads(fog("nodes", "--json"))} == {"up"}


@pytest.mark.usefixtures("here")
def test_without_tasks_of_its_own_it_leaves_all_to_the_executors_of_others():
    with (
        running("up", "--no-live", "--memory", until="up is up"),
        running("run", "tier-executor", "--tier", "light", "-i", "jobs", until="tier-executor is up"),
    ):
        assert {fog("submit", "jobs.add", "a=1", "b=2", "-i", "jobs") for _ in range(4)} == {"3\n"}


@pytest.mark.usefixtures("up")
def test_a_task_outlives_the_command_that_submitted_it():
    task_id = fog("submit", "jobs.sleeps", "-i", "jobs", "--no-wait").strip()
    assert "jobs.sleeps" in fog("where", task_id)
    assert "cancelled" in fog("cancel", task_id)


@pytest.mark.usefixtures("up")
def test_program_submits_to_separate_worker(here: Path):
    (here / "shop.py").write_text(SHOP)
    with running("worker", "shop:shop", until="worker-shop is up"):
        assert run("shop.py") == "ran in another process\n"


def test_its_workers_come_back_after_a_restart(up: subprocess.Popen[str], here: Path):
    (here / "shop.py").write_text(SHOP)
    with running("worker", "shop:shop", until="worker-shop is up") as worker:
        up.terminate()
        up.communicate(timeout=20)
        with running("up", "--no-live", "--memory", until="up is up"):
            assert fog("submit", "--service", "shop:shop", "process") == f"{worker.pid}\n"


def test_second_memory_instance_in_one_directory_is_rejected(up: subprocess.Popen[str]):
    assert fog("up", "--memory") == Mentions(up.pid)


# -- with the workers of services


@pytest.mark.parametrize("task", ["process", "submits", "submits_and_blocks"])
def test_it_runs_the_tasks_of_a_service(shop: subprocess.Popen[str], task: str):
    assert fog("submit", "--service", "shop:shop", task) == f"{shop.pid}\n"


def test_it_answers_the_calls_of_a_service(shop: subprocess.Popen[str]):
    call = "from shop import called, shop; shop.blocking.connect(); print(shop.blocking.call(called))"
    assert run("-c", call) == f"{shop.pid}\n"


def test_tasks_drain_before_the_resources_of_their_service_close(shop: subprocess.Popen[str], here: Path):
    fog("submit", "--service", "shop:shop", "drains", "--no-wait")
    eventually_sync((here / "began").exists, "the task started")
    shop.terminate()
    shop.communicate(timeout=20)
    assert (here / "ended").read_text() == "mark: True"
    assert not (here / "mark").exists()


def test_the_broker_does_not_wait_for_the_resources_of_a_service(here: Path):
    (here / "shop.py").write_text(SHOP)
    for name in ("mark", "shut"):
        (here / name).touch()
    with running("up", "shop:shop", "--no-live", "--memory", until="up is up") as process:
        wait_line(process, "resource mark")
        assert "dlq-reaper" in fog("ping")
        (here / "shut").unlink()
        wait_line(process, "worker-shop is up")


def test_two_services_of_one_name_are_refused(here: Path):
    for module in ("one", "two"):
        (here / f"{module}.py").write_text(SHOP)
    assert fog("up", "one:shop", "two:shop") == (Mentions("fogactors:", "shop"))


def test_a_service_with_a_broker_of_its_own_is_refused(here: Path):
    (here / "shop.py").write_text(SHOP.replace('Service("shop")', 'Service("shop", url="amqp://rabbitmq1")'))
    assert fog("up", "shop:shop") == (Mentions("shop", "url=", "fogactors worker"))


# -- with systemd


def test_it_tells_systemd_when_it_is_up(here: Path, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setenv("NOTIFY_SOCKET", "notify")
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as notices:
        notices.bind("notify")
        notices.settimeout(20)
        with running("up", "--no-live", "--memory", until="listening on"):
            assert notices.recv(100) == b"READY=1"


def test_the_unit_file_runs_the_command_with_its_options(here: Path):
    lines = fog("up", "-i", "jobs", "--data", 'my "100%" $data', "--service-file").splitlines()
    python = f'"{sys.executable}"' if " " in sys.executable else sys.executable
    start = rf'ExecStart={python} -m fogactors up -i jobs --data "my \"100%%\" $$data"'
    assert {start, f"WorkingDirectory={here}", "Type=notify"} <= set(lines)


@pytest.mark.skipif(shutil.which("systemd-analyze") is None, reason="this machine has no systemd")
def test_systemd_understands_the_unit_file(here: Path):
    (here / "fogactors.service").write_text(fog("up", "--service-file"))
    verify = ["systemd-analyze", "verify", "--man=no", "./fogactors.service"]
    done = subprocess.run(verify, capture_output=True, text=True, timeout=60, check=False)
    assert (done.returncode, done.stderr) == (0, "")


# -- its data


@pytest.fixture
def data(here: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setenv("XDG_DATA_HOME", str(here / "data"))
    return here / "data/fogactors/up"


def test_results_survive_a_restart(data: Path):
    with running("up", "--no-live", "-i", "jobs", until=str(data)) as process:
        wait_line(process, "up is up")
        result = json.loads(fog("submit", "jobs.add", "a=1", "b=2", "-i", "jobs", "--json"))
    with running("up", "--no-live", until="up is up"):
        assert "succeeded" in fog("where", result["task_id"])


def test_a_second_one_with_the_same_data_names_the_first(data: Path):
    with running("up", "--no-live", until="up is up") as first:
        second = start("up", "--no-live")
        _, err = second.communicate(timeout=20)
    assert second.returncode == 2
    assert err == (Mentions(data, first.pid, "--data", "--memory"))


def test_data_that_cannot_be_written_is_one_line_with_the_way_out(data: Path):
    data.parent.parent.touch()  # a file where a folder should be: root may write everywhere else
    assert fog("up") == (Mentions(data, "Not a directory", "--data", "--memory"))


def test_a_user_without_a_home_folder_is_told_the_way_out(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.delenv("XDG_DATA_HOME")
    monkeypatch.setattr(Path, "home", Mock(side_effect=RuntimeError))
    with raises(ConfigError, "home"):
        data_directory()


def test_it_has_a_broker_of_its_own_whatever_clients_use(here: Path, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setenv("FOGACTORS_URL", "amqp://up:old@127.0.0.1:1")
    with running("up", "--no-live", "--memory", until="listening on"):
        pass


def test_commands_report_a_killed_instance(up: subprocess.Popen[str]):
    up.kill()
    up.wait()
    assert fog("ping") == Mentions("fogactors up", "fogactors forget")
