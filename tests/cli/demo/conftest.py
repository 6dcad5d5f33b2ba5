import os
from pathlib import Path

import pytest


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
