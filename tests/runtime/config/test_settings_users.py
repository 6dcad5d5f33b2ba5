"""Tests of `[users]`, which defines the accounts, and `[node] user`, which selects the account of this process."""

from pathlib import Path

import pytest

from fogactors.errors import ConfigError
from fogactors.runtime.config.settings import Settings, load, users_of
from fogactors.runtime.config.tables import DEFAULT_USERS
from fogactors.wire.access import User
from tests.support.errors import Mentions

REMOTE = '[bus]\nurl = "amqp://a,b:5673/%2Ffog"\nmanagement_url = "http://a:15672"\n[store]\nurl = "redis://r:6379/0"\n'


@pytest.fixture(autouse=True)
def empty_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def read(text: str = "", **env: str) -> Settings:
    Path("actors.toml").write_text(text)
    return load(None, {f"FOGACTORS_{key}": value for key, value in env.items()}, default_ok=False)


def error(text: str = "", **env: str) -> str:
    with pytest.raises(ConfigError) as caught:
        read(text, **env)
    message = str(caught.value)
    assert len(message.splitlines()) == 1
    return message


def test_password_is_read_from_secret_file():
    Path("secret").write_text("open sesame\n")
    settings = read(USERS__WORKER1__PASSWORD_FILE="secret")
    found = {user.name: user for user in users_of(settings)}
    assert found["worker1"] == User("worker1", ("tier-executor",), ("light",), "open sesame")
    assert settings.source("users.worker1.password") == "FOGACTORS_USERS__WORKER1__PASSWORD_FILE"
    assert {user.name for user in found.values() if user.password} == {"worker1"}


def test_login_overrides_user_name():
    settings = read(USERS__WORKER1__LOGIN="fog-worker", USERS__WORKER1__PASSWORD="x")
    assert "fog-worker" in {user.name for user in users_of(settings)}


def test_configured_users_replace_default_users_and_must_specify_roles():
    settings = read('[users.me]\nroles = ["admin"]\n')
    [me] = settings.users
    assert (me.name, me.roles, me.tiers, me.login, me.password) == ("me", ("admin",), (), "", "")
    assert error("[users.me]\n") == Mentions("actors.toml", "[users.me] roles")


def test_node_credentials_are_added_to_urls():
    settings = read(REMOTE, NODE__USER="worker2", USERS__WORKER2__PASSWORD="p@ss/word")
    assert settings.bus.url == "amqp://worker2:p%40ss%2Fword@a,b:5673/%2Ffog"
    assert settings.bus.management_url == "http://worker2:p%40ss%2Fword@a:15672"
    assert settings.store.url == "redis://worker2:p%40ss%2Fword@r:6379/0"


def test_urls_with_credentials_and_memory_urls_are_unchanged():
    text = REMOTE.replace("amqp://", "amqp://other:x@")
    settings = read(text, NODE__USER="worker2", USERS__WORKER2__PASSWORD="p")
    assert settings.bus.url == "amqp://other:x@a,b:5673/%2Ffog"
    assert read("", NODE__USER="worker2", USERS__WORKER2__PASSWORD="p").bus == Settings().bus


@pytest.mark.parametrize(
    ("text", "env", "said"),
    [
        (
            REMOTE,
            {"NODE__USER": "worker9"},
            ("FOGACTORS_NODE__USER", "[node] user", "[users.worker9]"),
        ),
        (REMOTE, {"NODE__USER": "worker1"}, ("[users.worker1] password", "[node] user")),
        ('[users.a]\nroles = ["boss"]\n', {}, ("[users.a] roles", "boss", "tier-executor")),
        ("[users.a]\nroles = []\n", {}, ("[users.a] roles", "tier-executor")),
        (
            '[users.a]\nroles = ["tier-executor"]\ntiers = ["huge"]\npassword = "x"\n',
            {},
            ("[users.a] tiers", "huge", "[tiers]", "light", "medium", "heavy"),
        ),
        ("", {"USERS__ADMIN__LOGIN": "a b"}, ("[users.admin] login", 63)),
        (
            "",
            {"USERS__REAPER__LOGIN": "admin", "USERS__REAPER__PASSWORD": "x", "USERS__ADMIN__PASSWORD": "x"},
            ("[users.reaper] login", "admin", "[users.admin]"),
        ),
        ("[users.a]\nroles = ['admin']\npassword = 17\n", {}, "[users.a] password: expected text"),
    ],
)
def test_invalid_user_settings_are_rejected(text, env, said):
    assert error(text, **env) == Mentions(said)
    assert "17" not in error(text, **env)


def test_default_users_remain_valid_with_custom_tiers():
    assert read("[tiers.tiny]\ncpu = 1\nmemory_mb = 64\nslots = 1\n").users == DEFAULT_USERS
