"""End-to-end tests of the demo, with real processes."""

import hashlib
import json
import os
import re
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import httpx2
import psutil
import pytest

from tests.cli.demo.recording import record
from tests.support.polling import eventually_sync, have_exited

pytestmark = pytest.mark.system

TIMEOUT_S = 300


@pytest.fixture
def temporary(tmp_path, monkeypatch) -> Path:
    """Provide the temporary directory of subprocesses."""
    directory = tmp_path / "tmp"
    directory.mkdir()
    monkeypatch.setenv("TMPDIR", str(directory))
    return directory


@contextmanager
def running(*args: object) -> Iterator[psutil.Popen]:
    command = [sys.executable, "-m", "fogactors", "demo", *map(str, args)]
    with psutil.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as demo:
        try:
            yield demo
        finally:
            if demo.poll() is None:
                demo.kill()


def read_until(demo: psutil.Popen, text: str) -> str:
    output = ""
    for line in demo.stderr:
        output += line
        if text in line:
            return output
    pytest.fail(f"the demo exited without printing {text!r}:\n{output}")


def test_terminal_shows_the_faults_and_ends_with_the_report():
    frames = record("--limit", "150")
    shown = "\n".join(frame.text for frame in frames)
    for narration in (
        "stored dead letter",
        "killed node-medium with SIGKILL",
        "node-heavy   actor 'link' noticed that the broker connection was lost",
        "node-heavy   supervisor 'connection' restarted actor 'link'",
    ):
        assert narration in shown
    assert re.search(r"node +heartbeat +running +finished +queue +high +normal +low", shown)
    assert re.search(r"node-light +up ", shown)
    screen = frames[-1].text
    counts = dict(re.findall(r"^(\w+) +(\d+)  ", screen, re.MULTILINE))
    assert counts["confirmed"] == counts["completed"] == counts["verified"]
    assert counts["lost"] == "0"
    for part in ("150 files", "repeated", "median wait", "node killed", "servers killed", "PASSED"):
        assert part in screen


@pytest.mark.slow
def test_directory_gets_one_result_per_file_and_kind(folder, tmp_path, monkeypatch):
    monkeypatch.setenv("FOGACTORS_BUS__URL", "amqp://127.0.0.1:1")  # The demo must not use a configured deployment.
    out = tmp_path / "out.jsonl"
    with running(folder, "--no-faults", "--out", out) as demo:
        stdout, stderr = demo.communicate(timeout=TIMEOUT_S)
    assert demo.returncode == 0, stderr
    assert "killed" not in stderr
    assert "\x1b" not in stdout + stderr
    rows = [json.loads(line) for line in out.read_text().splitlines()]
    priorities = {"a.py": "high", "b.bin": "normal", "deep/empty": "high", "deep/large.txt": "low"}
    expected = [(name, "digest", "light") for name in priorities]
    expected += [(name, "compression", "medium") for name in priorities]
    expected += [("a.py", "tokens", "heavy")]
    assert sorted((row["path"], row["kind"], row["tier"]) for row in rows) == sorted(expected)
    for row in rows:
        assert row["priority"] == priorities[row["path"]]
        assert row["value"]["sha256"] == hashlib.sha256((folder / row["path"]).read_bytes()).hexdigest()


def test_keep_leaves_the_console_and_metrics_running(folder):
    with running(folder, "--no-faults", "--keep") as demo:
        links = dict(re.findall(r"^(\w+) +(http:.*)", read_until(demo, "Ctrl-C"), re.MULTILINE))
        with httpx2.Client(trust_env=False, follow_redirects=True, timeout=30) as browser:
            browser.get(links["Console"])
            workers = links["Console"].partition("?")[0] + "workers"
            eventually_sync(lambda: "node-heavy" in browser.get(workers).text, "the node in the console")
            eventually_sync(lambda: "node-heavy" in browser.get(links["Metrics"]).text, "the node's metrics")
        demo.send_signal(signal.SIGINT)
        assert demo.wait(TIMEOUT_S) == 0


@pytest.mark.slow
def test_demo_runs_without_the_web_extra(folder, tmp_path, monkeypatch):
    (tmp_path / "uvicorn.py").write_text("raise ModuleNotFoundError('uvicorn')")
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=os.pathsep)
    with running(folder, "--no-faults") as demo:
        _, stderr = demo.communicate(timeout=TIMEOUT_S)
    assert demo.returncode == 0, stderr
    assert "console did not start" in stderr


@pytest.mark.slow
@pytest.mark.parametrize("stage", ["started the embedded", "killed the broker"])
def test_ctrl_c_leaves_no_process_or_file(folder, temporary, stage):
    with running(folder) as demo:
        read_until(demo, stage)
        processes = demo.children(recursive=True)
        demo.send_signal(signal.SIGINT)
        stdout, stderr = demo.communicate(timeout=TIMEOUT_S)
    assert (demo.returncode, stdout) == (130, ""), stderr
    assert processes
    eventually_sync(lambda: have_exited(processes), "the exit of all processes")
    assert list(temporary.iterdir()) == []


@pytest.mark.usefixtures("temporary")
def test_processes_exit_when_the_demo_is_killed(folder):
    with running(folder) as demo:
        read_until(demo, "Console")
        processes = demo.children(recursive=True)
        demo.kill()
    assert len(processes) >= 7
    eventually_sync(lambda: have_exited(processes), "the exit of all processes")


@pytest.mark.slow
@pytest.mark.services
@pytest.mark.alone
def test_cluster_demo_survives_the_loss_of_the_master():
    if os.geteuid() != 0:
        pytest.skip("the cluster requires root")
    command = [sys.executable, "-m", "tests.cli.demo.cluster", "--yes", "--json"]
    done = subprocess.run(command, cwd=Path(__file__).parents[3], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    report = json.loads(done.stdout)
    assert report["verified"] == report["tasks"]
    assert report["recoveries"][-1]["fault"] == "master killed"
