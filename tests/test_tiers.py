"""Tier selection, timeouts and the skip summary, checked by running pytest with this project's configuration."""

import os
import shutil
import subprocess
import sys

import pytest

from tests.services.errors import UNAVAILABLE
from tests.support.cache import ROOT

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
        plugins = ["--disable-plugin-autoload", "-p", "asyncio", "-p", "timeout", "-p", "tests.tiers"]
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


@pytest.mark.parametrize(
    ("folder", "tier", "seconds"), [("tests/core", "not system", 120), ("tests/integration", "system", 600)]
)
def test_folder_determines_tier_and_timeout(run, folder, tier, seconds):
    source = f"import signal\ndef test_alarm(): assert {seconds - 60} < signal.alarm(0) <= {seconds}"
    assert run(folder, source, "-m", tier)[-1].startswith("1 passed")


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
