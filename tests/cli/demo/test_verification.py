"""The demo's accounting and exit code. The workers run in this process, so that a test can make them misbehave."""

import json
import os
import sys
from contextlib import asynccontextmanager
from pathlib import Path

import anyio
import pytest

from fogactors.cli.demo import work
from fogactors.cli.demo.deployment import Deployment
from fogactors.cli.main import main
from fogactors.roles.registry import WORK
from fogactors.runtime.config.settings import Settings, updated
from fogactors.runtime.program import Program
from fogactors.tasks.executor.settle import Settler
from tests.support.errors import Mentions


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
def after_scan(monkeypatch) -> list:
    """Run the workers in this process, and provide a list of functions to call before the job starts."""
    actions = []

    @asynccontextmanager
    async def deploy(narrator):
        for action in actions:
            action()
        settings = updated(Settings(), {"heartbeat.interval_s": 0.1})
        async with Program.start(settings, WORK):
            yield Deployment(settings)

    monkeypatch.setattr("fogactors.cli.demo.command.deploy", deploy)
    return actions


@pytest.fixture
def demo(fogactors, folder, after_scan):
    """Provide a function that runs six tasks on three files, and returns the exit code and the report."""
    (folder / "a.py").unlink()  # Only source files need a child process.

    def run(*args: object) -> tuple[int, dict]:
        code, stdout, stderr = fogactors("demo", folder, "--json", *args)
        assert stdout, stderr
        return code, json.loads(stdout)

    return run


@pytest.mark.system
def test_dropped_result_fails_the_demo(demo, monkeypatch):
    settle = Settler.settle_successes
    dropped = []

    async def drop_first_result(settler, batch, on_settled):
        if not dropped:
            (held, _), *batch = batch
            dropped.append(held)
            await held.delivery.ack()
            on_settled(held)
        if batch:
            await settle(settler, batch, on_settled)

    monkeypatch.setattr(Settler, "settle_successes", drop_first_result)
    monkeypatch.setattr("fogactors.cli.demo.run.STALL_S", 5)
    code, report = demo("--no-faults")
    assert code == 1
    assert (report["confirmed"], report["completed"], report["lost"]) == (6, 5, 1)
    assert "1 task lost" in report["problems"]


@pytest.mark.system
def test_wrong_checksum_fails_the_demo(demo, monkeypatch):
    digest = work.Digest
    monkeypatch.setattr(work, "Digest", lambda sha256, size: digest(sha256 if size else "0" * 64, size))
    code, report = demo("--no-faults")
    assert code == 1
    assert (report["verified"], report["mismatched"]) == (5, 1)
    assert [row["path"] for row in report["examples"]] == ["deep/empty"]


@pytest.mark.system
def test_failed_task_with_readable_input_fails_the_demo(demo, monkeypatch):
    monkeypatch.setattr(work, "Digest", None)
    code, report = demo("--no-faults")
    assert (code, report["failed"], report["mismatched"]) == (1, 3, 3)


@pytest.mark.system
def test_fault_without_recovery_fails_the_demo(demo, monkeypatch):
    for fault in ("submit_bad_input", "kill_node", "kill_servers"):
        monkeypatch.setattr(f"fogactors.cli.demo.command.{fault}", lambda _: anyio.sleep_forever())
    monkeypatch.setattr("fogactors.cli.demo.run.RECOVERY_TIMEOUT_S", 0.01)
    monkeypatch.setattr("fogactors.cli.demo.run.BURST_INTERVAL_S", 0)
    code, report = demo()
    assert (code, report["lost"]) == (1, 0)
    assert report["problems"][0] == Mentions("no recovery")


@pytest.mark.system
def test_unreadable_file_counts_as_failed_not_lost(demo, folder, after_scan):
    after_scan.append((folder / "b.bin").unlink)  # Removing read permission would have no effect on root.
    code, report = demo("--no-faults")
    assert (code, report["failed"], report["unverified"], report["lost"]) == (0, 2, 2, 0)
    assert report["examples"][0]["error"]["traceback"] == Mentions("FileNotFoundError", "b.bin")


@pytest.mark.system
def test_demo_fails_if_no_file_is_readable(demo, folder, after_scan):
    after_scan.append(lambda: folder.rename(folder.with_name("moved")))
    code, report = demo("--no-faults")
    assert (code, report["problems"]) == (1, ["no result could be verified"])


@pytest.mark.system
def test_file_modified_after_its_task_is_not_a_mismatch(demo, folder, monkeypatch):
    digest = work.Digest

    def modify_file(sha256, size):
        if size == 0:
            (folder / "deep/empty").write_text("appended")
        return digest(sha256, size)

    monkeypatch.setattr(work, "Digest", modify_file)
    code, report = demo("--no-faults")
    assert (code, report["mismatched"]) == (0, 0)
    assert {row["check"] for row in report["examples"]} == {"changed"}


@pytest.mark.system
def test_non_utf8_filename_affects_only_that_file(demo, folder):
    Path(os.fsdecode(os.fsencode(folder) + b"/\xff")).touch()
    code, report = demo("--no-faults")
    assert (code, report["tasks"], report["verified"], report["lost"]) == (0, 8, 6, 0)
    assert {(row["path"], row["state"]) for row in report["examples"]} == {("\\xff", "rejected")}


@pytest.mark.system
def test_output_file_is_not_an_input(demo, folder):
    for _ in range(2):
        _, report = demo("--no-faults", "--out", folder / "out.jsonl")
        assert report["files"] == 3


def test_output_file_cannot_overwrite_an_input(fogactors, folder):
    code, _, stderr = fogactors("demo", folder, "--out", folder / "b.bin")
    assert code == 2
    assert stderr == Mentions("--out", "b.bin", "input")
    assert (folder / "b.bin").stat().st_size == 6000


@pytest.mark.system
@pytest.mark.usefixtures("after_scan")
def test_full_disk_is_reported(fogactors, folder):
    code, _, stderr = fogactors("demo", folder, "--no-faults", "--out", "/dev/full")
    assert code == 2
    assert stderr == Mentions("--out", "/dev/full", "No space left on device")


def test_invalid_path_does_not_truncate_the_output_file(fogactors, folder):
    fogactors("demo", folder / "missing", "--out", folder / "b.bin")
    assert (folder / "b.bin").stat().st_size == 6000


@pytest.mark.parametrize(
    ("args", "says"),
    [(["--no-workers"], "no broker"), (["--no-workers", "--keep"], "--keep"), (["--amqp", "amqp://a"], "--redis")],
)
def test_incomplete_or_conflicting_options_are_rejected(fogactors, folder, args, says):
    code, stdout, stderr = fogactors("demo", folder, *args)
    assert (code, stdout) == (2, "")
    assert stderr == Mentions(says)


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


@pytest.mark.parametrize("out", ["missing/out.jsonl", "."])
def test_unwritable_output_file_is_rejected(fogactors, folder, out):
    code, _, stderr = fogactors("demo", folder, "--out", folder / out)
    assert code == 2
    assert stderr == Mentions("--out")
    assert stderr.count("\n") == 1
