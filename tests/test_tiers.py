"""Tier selection, timeouts and the skip summary, checked by running pytest with this project's configuration."""

import os
import re
import shutil
import subprocess
import sys

import pytest

from tests.services.errors import UNAVAILABLE
from tests.support.cache import ROOT

pytestmark = pytest.mark.system

NEEDS_SERVICES = """
from tests.services import service_url

def test_broker(): service_url("UNSET_BROKER_URL")
def test_store(): service_url("UNSET_STORE_URL")
"""


@pytest.fixture
def run(tmp_path):
    """Provide a function that writes one test file, runs pytest, and returns the output lines."""
    shutil.copy(ROOT / "pyproject.toml", tmp_path)

    def run(folder, source, *arguments, ci=""):
        (tmp_path / folder).mkdir(parents=True)
        (tmp_path / folder / "test_sample.py").write_text(source)
        plugins = ["-p", "tests.tiers"]
        command = [sys.executable, "-m", "pytest", "--color=no", *plugins, *arguments]
        env = {**os.environ, "PYTHONPATH": str(ROOT), "PYTEST_ADDOPTS": "", "CI": ci, UNAVAILABLE: "no Docker"}
        done = subprocess.run(command, cwd=tmp_path, env=env, stdout=subprocess.PIPE, text=True, timeout=60)
        return done.stdout.splitlines()

    return run


def test_summary_groups_skips_by_reason(run):
    *_, skipped, hint, total = run("tests/bus", NEEDS_SERVICES, "-m", "not system")
    assert skipped == "2 skipped: no Docker"
    assert "make test-system" in hint
    assert total.startswith("2 skipped in")


def test_missing_service_fails_in_ci(run):
    assert run("tests/bus", NEEDS_SERVICES, ci="true")[-1].startswith("2 failed")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("folder", "tier", "seconds"), [("tests/core", "not system", 120), ("tests/clients", "system", 600)]
)
def test_folder_determines_tier_and_timeout(run, folder, tier, seconds):
    source = f"import signal\ndef test_alarm(): assert {seconds - 60} < signal.alarm(0) <= {seconds}"
    assert run(folder, source, "-m", tier)[-1].startswith("1 passed")


def test_services_marker_selects_system_tier_except_for_smoke_test(run):
    source = """
import pytest

@pytest.mark.parametrize("store", ["memory", pytest.param("redis", marks=pytest.mark.services)])
def test_contract(store): assert store == "memory"

@pytest.mark.smoke
@pytest.mark.services
def test_smoke(): pass
"""
    assert run("tests/store", source, "-m", "not system")[-1].startswith("2 passed, 1 deselected")


@pytest.mark.slow
@pytest.mark.parametrize(("ci", "outcome"), [("", "1 skipped"), ("true", "1 error")])
def test_smoke_test_installs_nothing_without_cached_servers(tmp_path, ci, outcome):
    environment = {"PATH": os.environ["PATH"], "HOME": str(tmp_path), "DOCKER_HOST": "unix:///missing", "CI": ci}
    command = [sys.executable, "-m", "pytest", "--color=no", "tests/test_smoke.py"]
    done = subprocess.run(command, cwd=ROOT, env=environment, stdout=subprocess.PIPE, text=True, timeout=300)
    assert f"1 passed, {outcome}" in done.stdout
    assert "make test-smoke" in done.stdout
    assert list(tmp_path.rglob("*")) == []


def test_fast_tier_does_not_import_system_folders(run):
    assert run("tests/clients", "raise ImportError", "-m", "not system and not slow")[-1].startswith("no tests ran")


def test_fast_test_that_starts_process_fails(run):
    source = """
import os, subprocess, pytest

@pytest.fixture
def server(): subprocess.run(["true"])

def test_fixture(server): pass
def test_fork(): os.waitpid(os.fork() or os._exit(0), 0)
def test_no_process(): pass

@pytest.mark.system
def test_marked(server): pass
"""
    *output, total = run("tests/core", source)
    assert total.startswith("2 failed, 2 passed")
    assert any("started true; add @pytest.mark.system" in line for line in output)


@pytest.mark.slow
def test_virtual_time_skips_sleeps_and_rejects_threads_and_sockets(run):
    source = """
import asyncio, socket, pytest

pytestmark = [pytest.mark.virtual_time, pytest.mark.asyncio]

async def test_sleep(): await asyncio.sleep(3600)
async def test_thread(): asyncio.get_running_loop().run_in_executor(None, int)
async def test_socket():
    with socket.socket(type=socket.SOCK_DGRAM) as client: client.connect(("127.0.0.1", 9))

@pytest.mark.real_time
async def test_marked(): await asyncio.to_thread(int)
"""
    *output, total = run("tests/core", source, "-p", "tests.virtual_time")
    assert total.startswith("2 failed, 2 passed")
    assert any("add @pytest.mark.real_time" in line for line in output)


def test_stage_logs_duration_and_keeps_exit_code(tmp_path):
    environment = {**os.environ, "STAGE_LOG": str(tmp_path / "log")}
    command = ["sh", ROOT / ".ci/stage", "lint", "sh", "-c", "exit 3"]
    assert subprocess.run(command, env=environment, timeout=60).returncode == 3
    assert re.fullmatch(r" +0 min \d\d s  lint \(failed\)\n", (tmp_path / "log").read_text())


@pytest.mark.slow
def test_timeout_also_interrupts_cleanup_and_teardown(run):
    source = """
import signal

def test_hangs(request):
    request.addfinalizer(signal.pause)
    try:
        signal.pause()
    finally:
        signal.pause()
"""
    assert run("tests/core", source, "--timeout=1.5", "--tb=native")[-1].startswith("1 failed, 1 error")
