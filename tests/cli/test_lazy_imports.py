"""Test that commands import aio-pika only if they need it, and enable garbage collection after their imports."""

from __future__ import annotations

from itertools import takewhile

import pytest

from tests.cli.test_cli import start

pytestmark = pytest.mark.system


@pytest.fixture(autouse=True)
def report_imports(tmp_path, monkeypatch):
    monkeypatch.setenv("PYTHONPROFILEIMPORTTIME", "1")
    monkeypatch.chdir(tmp_path)


def test_help_does_not_import_aio_pika():
    _, imports = start("--help").communicate(timeout=60)
    assert "typer" in imports
    assert "aio_pika" not in imports


def test_garbage_collection_is_enabled_after_the_imports(tmp_path):
    (tmp_path / "shop.py").write_text(
        "import gc\nfrom fogactors import Service\nshop = Service('shop')\nprint('collecting:', gc.isenabled())\n"
    )
    printed, _ = start("check", "shop:shop").communicate(timeout=60)
    assert "collecting: True" in printed


def test_up_and_its_worker_do_not_import_aio_pika(tmp_path):
    (tmp_path / "shop.py").write_text(
        "from fogactors import Service\nshop = Service('shop')\n@shop.task\ndef noop() -> None: ...\n"
    )
    process = start("up", "shop:shop", "--memory")
    try:
        imports = "".join(takewhile(lambda line: "worker-shop is up" not in line, process.stderr))
        assert process.poll() is None
    finally:
        process.terminate()
        process.communicate(timeout=30)
    assert "fogactors.bus.amqp" in imports
    assert "aio_pika" not in imports
