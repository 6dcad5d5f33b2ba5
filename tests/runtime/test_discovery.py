"""Discovery rules, tested on real instance files and links. test_up_address.py covers the running processes."""

from __future__ import annotations

import errno
import os
import shutil
from collections.abc import Iterator
from contextlib import chdir, contextmanager
from pathlib import Path
from unittest.mock import Mock

import anyio
import pytest

from fogactors import Service
from fogactors.embedded.journal import NAME
from fogactors.errors import BusUnavailable, ConfigError
from fogactors.runtime import discovery
from fogactors.runtime.instance import Instance, publishing
from tests.support.errors import Mentions, raises


@pytest.fixture(autouse=True)
def home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Provide a new user with the projects `shop` and `blog`. The working directory is `shop`."""
    for name in ("FOGACTORS_RUNTIME_DIR", "XDG_DATA_HOME", "XDG_STATE_HOME"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setenv("FOGACTORS_BUS__BOOT_WAIT_S", "0")
    for name in ("shop/src", "blog"):
        (tmp_path / name).mkdir(parents=True)
    monkeypatch.chdir(tmp_path / "shop")
    monkeypatch.syspath_prepend(tmp_path / "bin")
    return tmp_path


@contextmanager
def instance(project: Path, *services: str, data: Path | None = None) -> Iterator[str]:
    """Publish and register an instance as `fogactors up` does. Yield its URL."""
    with chdir(project):
        data = data or discovery.data_directory(services)
    url = f"amqp://up:{data.name}@127.0.0.1:1"
    with publishing(data / "up.json", Instance(url, os.getpid(), str(project), services)):
        (data / NAME).touch()
        with chdir(project):
            discovery.register(data / "up.json", services)
        yield url


def stopped_instance(project: Path, *services: str, data: Path | None = None) -> str:
    with instance(project, *services, data=data) as url:
        return url


def service_in(directory: Path, name: str = "shop") -> Service:
    """Return a service that is defined by a module in this directory."""
    return eval("Service(name)", {"Service": Service, "name": name, "__file__": str(directory / "jobs.py")})  # noqa: S307


def client_url(directory: Path, name: str = "shop") -> str:
    return anyio.run(service_in(directory, name).settings).bus.url


def test_client_raises_while_its_instance_is_stopped(home: Path):
    stopped_instance(home / "shop", "shop")
    with raises(BusUnavailable, home / "shop", "fogactors forget"):
        client_url(home / "shop")


def test_client_raises_while_the_data_volume_is_missing(home: Path):
    stopped_instance(home / "shop", "shop", data=home / "volume")
    shutil.rmtree(home / "volume")
    with pytest.raises(BusUnavailable):
        client_url(home / "shop")


@pytest.mark.asyncio
async def test_client_waits_for_a_restart(home: Path, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setenv("FOGACTORS_BUS__BOOT_WAIT_S", "30")
    url = stopped_instance(home / "shop", "shop")

    async def restart() -> None:
        await anyio.wait_all_tasks_blocked()
        with instance(home / "shop", "shop"):
            await anyio.sleep_forever()

    async with anyio.create_task_group() as tasks:
        tasks.start_soon(restart)
        assert (await service_in(home / "shop").settings()).bus.url == url
        tasks.cancel_scope.cancel()


def test_client_finds_instance_regardless_of_environment(home: Path, monkeypatch: pytest.MonkeyPatch):
    with instance(home / "shop", "shop") as url, chdir("/"):
        monkeypatch.setenv("HOME", "/nonexistent")
        assert client_url(home / "shop/src") == url


def test_client_installed_elsewhere_finds_instance_by_name(home: Path, caplog: pytest.LogCaptureFixture):
    with instance(home / "shop", "shop") as url, chdir(home / "blog"):
        assert client_url(home / "blog") == url
    assert caplog.text == Mentions(home / "shop")


def test_client_raises_error_if_instance_belongs_to_another_user(home: Path, monkeypatch: pytest.MonkeyPatch):
    with instance(home / "shop", "shop"):
        monkeypatch.setattr(os, "geteuid", lambda: 54321)
        with raises(ConfigError, "FOGACTORS_URL"):
            client_url(home / "shop")


def test_new_service_raises_if_project_instance_is_stopped(home: Path):
    stopped_instance(home / "shop", "shop")
    with pytest.raises(BusUnavailable):
        client_url(home / "shop", "web")


def test_instance_reached_by_configured_url_is_remembered(home: Path, monkeypatch: pytest.MonkeyPatch):
    with instance(home / "shop") as url, monkeypatch.context() as patch:
        patch.setenv("FOGACTORS_URL", url)
        client_url(home / "shop")
    with chdir(home / "blog"), pytest.raises(BusUnavailable):
        client_url(home / "blog")


@pytest.mark.parametrize("project", ["blog", "."])
def test_unrelated_instance_is_ignored(home: Path, project: str):
    with instance(home / project, "blog"):
        assert client_url(home / "shop") == "memory://"


def test_explicit_memory_url_skips_discovery(home: Path, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setenv("FOGACTORS_URL", "memory://")
    with instance(home / "shop", "shop"):
        assert client_url(home / "shop") == "memory://"


@pytest.mark.asyncio
@pytest.mark.parametrize(
    "config", ["", '[bus]\nurl = "memory://"\n[store]\nurl = "memory://"'], ids=["empty", "sample"]
)
async def test_client_without_a_broker_names_the_choices(home: Path, config: str):
    (home / "shop/actors.toml").write_text(config)
    with raises(BusUnavailable, "start `fogactors up`", "[bus] url", "FOGACTORS_URL=memory://"):
        async with service_in(home / "shop"):
            pass


def configure(directory: Path) -> str:
    """Write an actors.toml, and return its URL."""
    url = f"amqp://{directory.name}.invalid"
    (directory / "actors.toml").write_text(f'[bus]\nurl = "{url}"\n[store]\nurl = "{url}"')
    return url


def test_client_finds_the_configuration_of_its_project(home: Path):
    url = configure(home / "shop")
    with chdir(home / "blog"):
        assert client_url(home / "shop/src") == url


def test_installed_client_finds_the_configuration_of_its_script(home: Path, monkeypatch: pytest.MonkeyPatch):
    url = configure(home / "shop")
    monkeypatch.syspath_prepend(home / "shop/src")
    with chdir(home / "blog"):
        assert client_url(home / "blog") == url


def test_configuration_in_the_working_directory_takes_precedence(home: Path):
    configure(home / "blog")
    url = configure(home / "shop")
    assert client_url(home / "blog") == url


@pytest.mark.parametrize("marker", [".git", ".fogactors"])
def test_configuration_outside_the_project_is_ignored(home: Path, marker: str):
    configure(home / "shop")
    (home / "shop/src" / marker).mkdir()
    with chdir(home / "blog"):
        assert client_url(home / "shop/src") == "memory://"


def test_projects_with_same_service_name_stay_separate(home: Path):
    with instance(home / "shop", "app") as shop, instance(home / "blog", "app") as blog:
        assert client_url(home / "shop", "app") == shop != blog == client_url(home / "blog", "app")


def test_project_match_takes_precedence_over_service_name_match(home: Path):
    with instance(home / "blog", "app"), instance(home / "shop") as url:
        assert client_url(home / "shop", "app") == url


def test_copied_project_switches_to_its_new_instance(home: Path):
    with instance(home / "shop", "shop"):
        shutil.copytree(home / "shop", home / "staging", symlinks=True)
        with instance(home / "staging", "shop", data=home / "other") as url:
            assert client_url(home / "staging") == url


def test_planted_symlink_cannot_overwrite_a_file(home: Path):
    (home / "notes").write_text("mine")
    (home / "shop/.fogactors").mkdir()
    (home / "shop/.fogactors/.gitignore").symlink_to(home / "notes")
    stopped_instance(home / "shop")
    assert (home / "notes").read_text() == "mine"


def test_instance_restarted_on_full_disk_is_discovered(home: Path, monkeypatch: pytest.MonkeyPatch):
    stopped_instance(home / "shop", "shop")
    monkeypatch.setattr(os, "fsync", Mock(side_effect=OSError(errno.ENOSPC, "No space left on device")))
    with instance(home / "shop", "shop") as url:
        assert client_url(home / "shop") == url


def test_in_memory_run_does_not_change_data_directory(home: Path):
    stopped_instance(home / "shop", "shop", data=home / "volume")
    discovery.register(discovery.memory_directory() / "up.json", ["shop"])
    assert discovery.data_directory(["shop"]) == home / "volume"


def test_missing_data_directory_is_not_replaced_by_an_empty_one(home: Path):
    stopped_instance(home / "shop", "shop", data=home / "volume")
    (home / "volume").rename(home / "unmounted")
    with raises(ConfigError, home / "volume"):
        discovery.data_directory(["shop"])


def test_deleted_default_data_directory_is_created_again(home: Path):
    stopped_instance(home / "shop", "shop")
    shutil.rmtree(data := discovery.data_directory(["shop"]))
    assert discovery.data_directory(["shop"]) == data


def test_projects_keep_their_data_in_any_start_order(home: Path):
    shop, blog = stopped_instance(home / "shop"), stopped_instance(home / "blog")
    assert stopped_instance(home / "blog") == blog != shop == stopped_instance(home / "shop")


def test_moved_project_keeps_its_data(home: Path):
    url = stopped_instance(home / "blog")
    assert stopped_instance((home / "blog").rename(home / "moved")) == url


def test_service_keeps_its_data_when_deployed_to_a_new_directory(home: Path):
    assert stopped_instance(home / "shop", "shop") == stopped_instance(home / "blog", "shop")


def test_second_instance_does_not_take_over_running_services(home: Path):
    with instance(home / "shop", "shop") as first, instance(home / "shop", "shop", data=home / "other"):
        assert client_url(home / "shop") == first


def test_changing_the_data_directory_warns_about_queued_tasks(home: Path):
    stopped_instance(home / "shop", "shop", data=home / "old")
    assert discovery.register(home / "new/up.json", []) == [Mentions("shop", home / "old")]


@pytest.mark.parametrize(("directory", "service"), [("shop", ""), ("blog", "shop")])
def test_client_has_no_broker_after_its_instance_is_forgotten(home: Path, directory: str, service: str):
    stopped_instance(home / "shop", "shop")
    with chdir(home / directory):
        discovery.forget(service)
    assert client_url(home / "shop") == "memory://"


def test_forget_rejects_unknown_service(home: Path):
    stopped_instance(home / "shop", "shop")
    with chdir(home / "shop"), raises(ConfigError, "north", "nodes forget"):
        discovery.forget("north")


def test_running_instance_cannot_be_forgotten(home: Path):
    with instance(home / "shop", "shop"), raises(ConfigError, code="in_use"):
        discovery.forget()
