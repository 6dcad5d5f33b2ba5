"""Tests of the demo job on small directories. Each file must get exactly one result per task kind, despite faults."""

import json
import os
import signal
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import anyio
import psutil
import pytest
from msgspec.structs import replace

from fogactors.cli import main
from fogactors.cli.demo import run_demo
from fogactors.config.settings import Settings
from fogactors.config.tables import ProbeSettings
from fogactors.core import Events
from fogactors.demo.job import File, Found, JobRun, Ledger, Row, scan
from fogactors.demo.work import Digest, Unparsable, compression, digest, tokens
from fogactors.errors import ConfigError
from fogactors.journal import Journal
from fogactors.roles import WORK
from fogactors.runtime.program import Program
from fogactors.runtime.workers import worker_tree
from fogactors.tasks.events import WorkerCrashed
from fogactors.testing import EventRecorder
from tests.support.errors import Mentions, raises


@pytest.fixture
def fogactors(monkeypatch, tmp_path_factory, capsys):
    """Provide a function that runs the command without an actors.toml and returns the exit code, stdout and stderr."""
    monkeypatch.chdir(tmp_path_factory.mktemp("here"))

    def run(*args: object) -> tuple[int, str, str]:
        monkeypatch.setattr(sys, "argv", ["fogactors", *map(str, args)])
        with pytest.raises(SystemExit) as left:
            main()
        return left.value.code, *capsys.readouterr()

    return run


@pytest.fixture
def folder(tmp_path) -> Path:
    root = tmp_path / "files"
    for name, content in {
        "a.py": b"# a comment\nx = 1\n\ny = 'two'\n",
        "b.bin": b"ab" * 3000,
        "deep/empty": b"",
        "deep/large.txt": b"line\n" * 8000,
        "__pycache__/a.cpython.pyc": b"not counted",
    }.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_bytes(content)
    (root / "link.py").symlink_to(root / "a.py")
    (root / "broken").symlink_to("nowhere")
    (root / "up").symlink_to(tmp_path)
    os.mkfifo(root / "pipe")
    return root


def rows_of(out: Path) -> list[dict]:
    return [json.loads(line) for line in out.read_text().splitlines()]


# -- the whole command


@pytest.mark.system
def test_demo_writes_one_result_per_file_and_task_kind(fogactors, folder, tmp_path):
    out = tmp_path / "out.jsonl"
    code, stdout, _ = fogactors("demo", folder, "--out", out)
    assert code == 0
    rows = rows_of(out)
    names = ("a.py", "b.bin", "deep/empty", "deep/large.txt")
    expected = {(name, kind) for name in names for kind in ("digest", "compression")} | {("a.py", "tokens")}
    assert sorted((row["path"], row["kind"]) for row in rows) == sorted(expected)
    assert {row["state"] for row in rows} == {"succeeded"}
    assert {(row["kind"], row["tier"]) for row in rows} == {
        ("digest", "light"),
        ("compression", "medium"),
        ("tokens", "heavy"),
    }
    assert {row["path"]: row["priority"] for row in rows} == {
        "a.py": "high",
        "b.bin": "normal",
        "deep/empty": "high",
        "deep/large.txt": "low",
    }
    assert all(row["attempts"] == 1 and row["wait_s"] >= 0 and row["run_s"] > 0 for row in rows)
    by_key = {(row["path"], row["kind"]): row["value"] for row in rows}
    assert by_key["deep/empty", "digest"]["sha256"].startswith("e3b0c44298fc1c14")
    assert by_key["a.py", "tokens"]["lines"] == 4
    assert "9 succeeded, 0 failed, 0 lost" in stdout


@pytest.mark.system
def test_summary_is_printed_as_json(fogactors, folder):
    code, stdout, stderr = fogactors("demo", folder, "--json")
    summary = json.loads(stdout)
    assert code == 0
    assert all(" of 9 done, 0 failed" in line for line in stderr.splitlines())  # A slow run prints its progress.
    picked = ("files", "tasks", "recorded", "succeeded", "failed", "lost", "not_run", "left_out")
    assert [summary[key] for key in picked] == [4, 9, 9, 9, 0, 0, 0, 4]
    groups = {(group["tier"], group["priority"]): group["count"] for group in summary["groups"]}
    assert groups["light", "high"] == 2
    assert groups["heavy", "high"] == 1
    assert sum(groups.values()) == 9


@pytest.mark.system
def test_summary_reports_the_median_run_time(fogactors, folder, tmp_path):
    (folder / "third-small-file").touch()
    _, stdout, _ = fogactors("demo", folder, "--json", "--out", tmp_path / "out")
    rows = [row for row in rows_of(tmp_path / "out") if (row["tier"], row["priority"]) == ("light", "high")]
    _, median, _ = sorted(row["run_s"] for row in rows)
    assert json.loads(stdout)["groups"][0]["run_p50_s"] == pytest.approx(median, abs=2e-6)


@pytest.mark.system
def test_unreadable_file_counts_as_failed_not_lost(fogactors, folder, tmp_path, monkeypatch):
    out = tmp_path / "out.jsonl"

    def scan_then_lose(*args, **kwargs):
        found = scan(*args, **kwargs)
        (folder / "a.py").unlink()  # Removing read permission would have no effect when running as root.
        return found

    monkeypatch.setattr(sys.modules["fogactors.cli.demo"], "scan", scan_then_lose)
    code, stdout, stderr = fogactors("demo", folder, "--out", out)
    failed = [row for row in rows_of(out) if row["state"] == "failed"]
    assert sorted(row["kind"] for row in failed) == ["compression", "digest", "tokens"]
    assert {(row["path"], row["error"]["type"]) for row in failed} == {("a.py", "FileNotFoundError")}
    assert code == 0
    assert "6 succeeded, 3 failed, 0 lost" in stdout
    assert "failed: digest of a.py: FileNotFoundError" in stdout
    assert "Traceback" not in stderr


@pytest.mark.system
def test_unparsable_source_is_reported_without_failing(fogactors, folder):
    (folder / "bad.py").write_bytes(b"# coding: no-such-codec\n")
    code, stdout, stderr = fogactors("demo", folder)
    assert code == 0
    assert stdout == Mentions("bad.py", "unknown encoding: no-such-codec")
    assert "12 succeeded, 0 failed, 0 lost" in stdout
    assert "bad.py" not in stderr


@pytest.mark.parametrize(
    "source", [b"x = (\n", b"if x:\n    a\n  b\n", b"\xff\n", b"x\ny\n'\xff'\n", b"# coding: hex\nx\n", b" x\n\0("]
)
def test_tokenizer_errors_are_returned_as_unparsable(tmp_path, source):
    (tmp_path / "bad.py").write_bytes(source)
    assert isinstance(tokens(tmp_path / "bad.py"), Unparsable)


@pytest.mark.system
def test_non_utf8_filename_fails_only_tasks_for_that_file(fogactors, folder):
    Path(os.fsdecode(os.fsencode(folder) + b"/\xff")).touch()
    code, stdout, _ = fogactors("demo", folder)
    assert code == 0
    assert "failed: digest of \\xff: TaskArgumentError" in stdout
    assert "9 succeeded, 2 failed, 0 lost" in stdout


@pytest.mark.parametrize(
    ("path", "says"),
    [("missing", "No such file"), ("file", "is not a directory"), ("empty", "regular files")],
)
def test_invalid_path_is_rejected(fogactors, tmp_path, path, says):
    (tmp_path / "file").touch()
    (tmp_path / "empty").mkdir()
    code, stdout, stderr = fogactors("demo", tmp_path / path)
    assert (code, stdout) == (2, "")
    assert stderr == Mentions(says)
    assert stderr.count("\n") == 1


def test_no_workers_option_requires_amqp(fogactors, folder):
    code, stdout, stderr = fogactors("demo", folder, "--no-workers")
    assert (code, stdout) == (2, "")
    assert stderr == Mentions("--no-workers", "--amqp")


@pytest.mark.parametrize("out", ["missing/out.jsonl", "."])
def test_unwritable_output_file_is_rejected(fogactors, folder, out):
    code, _, stderr = fogactors("demo", folder, "--out", folder / out)
    assert code == 2
    assert stderr == Mentions("--out")
    assert stderr.count("\n") == 1


@pytest.mark.system
def test_full_disk_is_reported(fogactors, folder):
    code, _, stderr = fogactors("demo", folder, "--out", "/dev/full")
    assert code == 2
    assert stderr == Mentions("--out", "/dev/full", "No space left on device")


@pytest.mark.system
def test_output_file_is_not_scanned_and_survives_run_with_invalid_path(fogactors, folder):
    out = folder / "out.jsonl"
    for _ in range(2):
        code, stdout, _ = fogactors("demo", folder, "--out", out)
        assert code == 0
        assert "9 succeeded" in stdout
    fogactors("demo", folder / "missing", "--out", out)
    assert len(rows_of(out)) == 9


@pytest.mark.system
def test_limit_restricts_number_of_files(fogactors, folder):
    code, stdout, _ = fogactors("demo", folder, "--limit", 2)
    assert code == 0
    assert "2 files" in stdout
    assert "5 succeeded" in stdout


@pytest.mark.system
def test_temporary_journal_is_used_and_removed(fogactors, folder, tmp_path, monkeypatch):
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    add, folders = Journal.add, set[Path]()

    def look(self, *args):
        folders.update(tmp_path.glob("fogactors-demo-*/fogactors.db"))
        add(self, *args)

    monkeypatch.setattr(Journal, "add", look)
    assert fogactors("demo", folder)[0] == 0
    assert len(folders) == 1
    assert not list(tmp_path.glob("fogactors-demo-*"))


@pytest.mark.system
def test_single_tier_runs_all_tasks(fogactors, folder):
    Path("actors.toml").write_text("[tiers.only]\ncpu = 1.0\nmemory_mb = 512\nslots = 2\n")
    code, stdout, _ = fogactors("demo", folder, "--json")
    assert code == 0
    assert {group["tier"] for group in json.loads(stdout)["groups"]} == {"only"}
    assert json.loads(stdout)["succeeded"] == 9


@pytest.mark.system
def test_signal_stops_job(tmp_path):
    many, out = tmp_path / "many", tmp_path / "out.jsonl"
    many.mkdir()
    for number in range(1500):
        (many / f"{number}").write_bytes(b"x")
    args = [sys.executable, "-m", "fogactors", "demo", str(many), "--out", str(out)]
    with subprocess.Popen(args, cwd=tmp_path, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as process:
        deadline = time.monotonic() + 20
        while not (out.exists() and out.stat().st_size) and time.monotonic() < deadline:
            time.sleep(0.002)
        process.send_signal(signal.SIGTERM)
        stdout, stderr = process.communicate(timeout=20)
    assert process.returncode == 1
    done = len(rows_of(out))
    assert 0 < done < 3000
    assert stderr == Mentions("stopped", 3000 - done, 3000)
    assert f"{done:,} succeeded, 0 failed, 0 lost, {3000 - done:,} not run" in stdout


# -- losses


@pytest.mark.system
@pytest.mark.asyncio
async def test_killed_worker_process_loses_no_tasks(tmp_path):
    big = tmp_path / "big.py"
    big.write_text("x\n" * 500_000)  # Keep the file open long enough to be detected, even if the test stalls.
    (tmp_path / "other.py").write_text("y = 2\n")
    rows: list[Row] = []
    events, ledger = Events(), Ledger(scan(tmp_path), ("light", "medium", "heavy"))
    recorder = EventRecorder(events)

    async def kill_whoever_reads_it() -> None:
        while True:
            for child in psutil.Process().children(recursive=True):
                if any(file.path == str(big) for file in child.open_files()):
                    os.kill(child.pid, signal.SIGKILL)
                    big.write_text("x\n")  # Keep the second attempt short.
                    return
            await anyio.sleep(0.002)

    with anyio.fail_after(20):
        async with (
            Program.start(Settings(), WORK, events=events) as program,
            program.submitter() as submitter,
            anyio.create_task_group() as group,
        ):
            group.start_soon(kill_whoever_reads_it)
            await JobRun(ledger, rows.append, result_timeout_s=20).run(submitter, anyio.Event(), grace_s=1)
    assert len(recorder.of(WorkerCrashed)) == 1
    assert (ledger.missing, ledger.failed, ledger.recorded) == (0, 0, 6)
    assert [(row.path, row.attempts) for row in rows if row.attempts > 1] == [("big.py", 2)]


def test_worker_processes_do_not_inherit_probe_port(monkeypatch):
    monkeypatch.setenv("FOGACTORS_PROBE__PORT_FILE", "/nowhere")
    for child in worker_tree(replace(Settings(), probe=ProbeSettings(port=9101)), (), None).children:
        env = child.factory()._env
        assert (env["FOGACTORS_PROBE__PORT"], env.get("FOGACTORS_PROBE__PORT_FILE")) == ("0", None)


def test_ledger_derives_the_expected_number_of_results_from_the_files():
    ledger = Ledger(Found(Path("/r"), (File("/r/a.py", 1), File("/r/b", 1)), 0, ()), ("light",))
    assert (ledger.expected, ledger.missing) == (5, 5)
    row = Row(path="a.py", kind="digest", tier="light", priority="high", state="succeeded", attempts=1)
    ledger.record(row, Digest("00", 1))
    assert (ledger.recorded, ledger.missing) == (1, 4)


@pytest.mark.system
@pytest.mark.asyncio
async def test_lost_task_fails_command(folder, monkeypatch, capsys):
    async def unrecorded(_: object, batch: list[tuple[object, object]], on_settled) -> None:
        """Skip recording and acknowledging the results."""
        for held, _ in batch:
            on_settled(held)

    monkeypatch.setattr("fogactors.tasks.executor.settle.Settler.settle_successes", unrecorded)
    assert await run_demo(Settings(), scan(folder), result_timeout_s=0.001) == 1
    stdout, stderr = capsys.readouterr()
    assert "0 succeeded, 0 failed, 9 lost" in stdout
    assert stderr == Mentions(9, "lost")


# -- individual components


def test_scan_sorts_files_and_reports_unreadable_directories(folder, monkeypatch):
    scandir = os.scandir

    def closed(path):
        if str(path).endswith("deep"):
            raise PermissionError(13, "Permission denied", path)
        return scandir(path)

    monkeypatch.setattr(os, "scandir", closed)
    found = scan(folder)
    assert [file.path for file in found.files] == [str(folder / "a.py"), str(folder / "b.bin")]
    assert found.unreadable == (f"{folder}/deep: Permission denied",)
    (folder / "a.py").unlink()
    (folder / "b.bin").unlink()
    with raises(ConfigError, "deep"):
        scan(folder)


def test_scan_defaults_to_standard_library():
    found = scan(None)
    assert len(found.files) > 500
    assert not any("__pycache__" in file.path or "site-packages" in file.path for file in found.files)


def test_tasks_can_be_called_as_functions(folder):
    assert digest(folder / "b.bin").size == 6000
    packed = compression(folder / "b.bin")
    assert packed.zlib_ratio == round(6000 / packed.zlib, 3) > 1
    assert compression(folder / "deep/empty").bz2_ratio == 1
    counted = tokens(folder / "a.py")
    assert (counted.lines, counted.code_lines, counted.comments, counted.names, counted.strings) == (4, 2, 1, 2, 1)
