"""The demo's input files and task functions."""

import os

import pytest

from fogactors.cli.demo.inputs import SAMPLE_FILES, sample_standard_library, scan
from fogactors.cli.demo.job import priority_of
from fogactors.cli.demo.work import Unparsable, compression, digest, tokens
from fogactors.errors import ConfigError
from tests.support.errors import raises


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


def test_default_sample_has_all_priorities_and_no_installed_packages():
    files = sample_standard_library().files
    assert len(files) == SAMPLE_FILES
    assert {priority_of(file) for file in files} == {"high", "normal", "low"}
    assert not any("__pycache__" in file.path or "site-packages" in file.path for file in files)


def test_limit_restricts_number_of_files(folder):
    assert len(scan(folder, limit=2).files) == 2


@pytest.mark.parametrize(
    "source", [b"x = (\n", b"if x:\n    a\n  b\n", b"\xff\n", b"x\ny\n'\xff'\n", b"# coding: hex\nx\n", b" x\n\0("]
)
def test_tokenizer_errors_are_returned_as_unparsable(tmp_path, source):
    (tmp_path / "bad.py").write_bytes(source)
    assert isinstance(tokens(tmp_path / "bad.py"), Unparsable)


def test_tasks_can_be_called_as_functions(folder):
    assert digest(folder / "b.bin").size == 6000
    packed = compression(folder / "b.bin")
    assert packed.zlib_ratio == round(6000 / packed.zlib, 3) > 1
    assert compression(folder / "deep/empty").bz2_ratio == 1
    counted = tokens(folder / "a.py")
    assert (counted.lines, counted.code_lines, counted.comments, counted.names, counted.strings) == (4, 2, 1, 2, 1)
