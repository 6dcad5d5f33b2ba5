"""Workers and clients whose application applies gevent's monkey patch."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Iterator

import anyio
import pytest

from tests.contrib.celery.test_workers import WAIT_S, Shop, deployed, until
from tests.support.fog import Fog, Services

pytestmark = [pytest.mark.services, pytest.mark.slow]

PATCH = "from gevent import monkey\nmonkey.patch_all({})\n"
APPLICATION = """
from celery import Celery
from fogactors import Service

app = Celery("patched", broker="fogactors://")
service = Service("patched")

@service.task
def nothing() -> None: ...
"""


@pytest.fixture(scope="module")
def shop(services: Services, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Shop]:
    with deployed(services, tmp_path_factory.mktemp("shop"), worker_pool="gevent") as shop:
        shop.worker()
        yield shop


def publish_from_greenlets(shop: Shop, patch_options: str) -> subprocess.CompletedProcess[str]:
    script = PATCH.format(patch_options) + (
        f"import gevent.pool, {shop.name} as code\n"
        "gevent.pool.Pool().map(lambda n: code.note.apply_async(['greenlets'], ignore_result=True), range(50))"
    )
    return subprocess.run(
        [sys.executable, "-c", script],
        cwd=shop.fog.folder,
        env=os.environ | shop.fog.services.environment(),
        capture_output=True,
        text=True,
        timeout=WAIT_S,
        check=False,
    )


@pytest.mark.parametrize(
    "command",
    [
        "up --celery patched",
        "worker --celery patched",
        "check --celery patched",
        "worker patched:service",
        "up --import patched",
    ],
)
def test_patched_application_is_rejected_without_a_traceback(fog: Fog, command: str):
    (fog.folder / "patched.py").write_text(PATCH.format("") + APPLICATION)
    done = anyio.run(fog.run, *command.split())
    assert done.code == 2
    assert "Traceback" not in done.err
    assert "monkey patch of gevent" in done.said[-1]


def test_patched_client_publishes_from_many_greenlets(shop: Shop):
    done = publish_from_greenlets(shop, "")
    assert done.returncode == 0, done.stderr
    until(lambda: len(shop.lines("greenlets")) == 50)


@pytest.mark.parametrize("options", ["thread=False", "select=False"])
def test_partially_patched_client_raises_an_error(shop: Shop, options: str):
    assert "only one of threading and select" in publish_from_greenlets(shop, options).stderr
