"""An application's tests use its limits, but not its servers."""

import sys
from contextlib import nullcontext
from pathlib import Path
from types import SimpleNamespace

import pytest

from fogactors import Service
from fogactors.errors import BusUnavailable, ConfigError, QueueFull
from fogactors.runtime.discovery import register
from fogactors.runtime.instance import Instance, publishing
from fogactors.service import link
from fogactors.service.isolation import LIVE, is_isolated
from tests.support.errors import raises

pytestmark = pytest.mark.asyncio

shop = Service("shop")


@shop.task
async def render(size: int = 1) -> str:
    return "x" * size


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv(LIVE)


def configure(text: str) -> None:
    Path("actors.toml").write_text(text)


async def test_test_does_not_look_for_a_running_instance(monkeypatch):
    monkeypatch.setattr(link, "find", lambda *_: pytest.fail("the test looked for `fogactors up`"))
    with raises(BusUnavailable, "testing()"):
        async with shop:
            pass


@pytest.mark.parametrize("is_test", [False, True])
async def test_subprocess_uses_only_instances_started_by_tests(tmp_path, monkeypatch, is_test):
    monkeypatch.setattr(link, "is_isolated", lambda: False)  # A subprocess does not import pytest.
    with publishing(path := tmp_path / "up.json", Instance("amqp://up.invalid", 1, str(tmp_path), is_test=is_test)):
        register(path, ["shop"])
        with nullcontext() if is_test else raises(ConfigError, "subprocess", LIVE):
            assert (await shop.settings()).bus.url == "amqp://up.invalid"


async def test_broker_in_the_configuration_file_is_rejected():
    configure('[bus]\nurl = "amqp://shop:secret@broker.invalid"\n[store]\nurl = "redis://store.invalid"')
    with raises(ConfigError, "actors.toml", "broker.invalid", "testing()", LIVE) as caught:
        await shop.settings()
    assert "secret" not in str(caught.value)


async def test_broker_in_the_environment_causes_a_warning(monkeypatch):
    monkeypatch.setenv("FOGACTORS_URL", "amqp://broker.invalid")
    with pytest.warns(RuntimeWarning, match="broker.invalid"):
        assert not (await shop.settings()).bus.is_embedded


@pytest.mark.parametrize(
    ("argv", "module", "main", "expected"),
    [
        (["manage.py", "test"], "django.test.runner", None, True),
        (["manage.py", "runserver"], "django.test.runner", None, False),
        (["python -m unittest"], "unittest", "unittest.__main__", True),
        (["app.py"], "unittest", None, False),
    ],
)
async def test_other_test_runners_are_recognized(monkeypatch, argv, module, main, expected):
    with monkeypatch.context() as patch:
        patch.delitem(sys.modules, "pytest")
        patch.setitem(sys.modules, module, SimpleNamespace())
        patch.setitem(sys.modules, "__main__", SimpleNamespace(__spec__=main and SimpleNamespace(name=main)))
        patch.setattr(sys, "argv", argv)
        found = is_isolated()
    assert found == expected


async def test_kit_uses_the_size_and_time_limits_of_the_project():
    configure("[store]\nresult_inline_bytes = 300_000\n[bus]\nconsumer_timeout_s = 180_000.0")
    async with shop.testing():
        assert len(await (await render.options(time_limit=172_800).submit(200_000)).result(5)) == 200_000


@pytest.mark.parametrize("limit", ["[tasks]\nmax_queued = 2", '[policies."work.shop"]\nmax_length = 2'])
async def test_kit_uses_the_tiers_and_queue_limits_of_the_project(limit):
    configure(f"[tiers.gpu]\ncpu = 8.0\nmemory_mb = 9000\nslots = 1\n{limit}")
    async with shop.testing(roles=()):
        with pytest.raises(QueueFull):  # noqa: PT012
            for _ in range(10):
                await render.options(tier="gpu").submit()


async def test_kit_ignores_the_urls_of_the_project():
    configure('[bus]\nurl = "amqp://broker.invalid"\n[store]\nurl = "redis://store.invalid"')
    async with shop.testing():
        assert await (await render.submit()).result(5) == "x"
