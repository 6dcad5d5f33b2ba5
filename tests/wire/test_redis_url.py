"""The forms of a Redis URL, and the settings that rewrite or display one."""

from urllib.parse import quote

import pytest

from fogactors.errors import ConfigError
from fogactors.runtime.config.load import masked
from fogactors.runtime.config.settings import load, with_tls
from fogactors.runtime.config.tables import TlsSettings
from fogactors.store.connect import create_store
from fogactors.wire.url import parse_redis_url


def store_url(url: str, **env: str) -> str:
    variables = {"FOGACTORS_BUS__URL": "amqp://broker", "FOGACTORS_STORE__URL": url, **env}
    return load(None, variables, default_ok=True).store.url


@pytest.mark.parametrize(
    ("url", "expected"),
    [
        ("redis://", "redis://localhost:6379?"),
        ("redis://fog:p@ss/word@[::1]:7000/2", "redis://fog:p%40ss%2Fword@[::1]:7000/2?"),
        ("valkey://host/1?min_replicas=1", "redis://host:6379/1?"),
        ("valkeys://host?ssl_cert_reqs=CERT_REQUIRED", "rediss://host:6379?ssl_cert_reqs=required"),
        ("unix://:secret@/run/redis.sock?db=3", "unix://:secret@/run/redis.sock?db=3"),
    ],
)
def test_single_server_url_is_converted_for_redis_py(url, expected):
    parsed = parse_redis_url(store_url(url))
    assert (parsed.of_server(*parsed.addresses), parsed.primary_name) == (expected, "")


@pytest.mark.parametrize("scheme", ["redis+sentinel", "valkey+sentinel", "sentinel"])
def test_sentinel_url_lists_hosts_primary_and_database(scheme):
    url = parse_redis_url(store_url(f"{scheme}://fog:secret@one,two:5000,[::1]/main/2"))
    assert (url.addresses, url.primary_name) == (("one:26379", "two:5000", "[::1]:26379"), "main")
    assert url.of_server("primary:6379") == "redis://fog:secret@primary:6379/2?"
    assert url.of_sentinel("one:26379", url.sentinel_login) == "redis://fog:secret@one:26379?"


def test_node_user_and_tls_apply_to_sentinels_and_servers():
    url = store_url("redis+sentinel://one,two/main", FOGACTORS_NODE__USER="redis", FOGACTORS_USERS__REDIS__PASSWORD="p")
    parsed = parse_redis_url(with_tls(url, TlsSettings(enabled=True, ca_file="ca.pem")))
    assert parsed.of_server("host:1") == "rediss://redis:p@host:1?ssl_ca_certs=ca.pem"
    assert parsed.of_sentinel("host:2", parsed.sentinel_login) == "rediss://redis:p@host:2?ssl_ca_certs=ca.pem"


def test_tls_settings_leave_a_unix_socket_unchanged():
    assert with_tls("unix:///run/redis.sock", TlsSettings(enabled=True, ca_file="ca.pem")) == "unix:///run/redis.sock"


def test_passwords_are_not_displayed():
    url = "redis+sentinel://fog:secret1@one,two/main?sentinel_password=secret2"
    assert "secret" not in f"{masked(url)} {parse_redis_url(url)} {parse_redis_url(url)!r}"


@pytest.mark.parametrize("password", ["se@cret", "se+c#ret", "se&c ret", "s/e?c:r=et"])
@pytest.mark.parametrize("rest", ["", "&min_replicas=2"])
def test_sentinel_password_may_contain_special_characters(password, rest):
    url = "redis+sentinel://fog:{}@one/main?sentinel_password={}" + rest
    parsed = parse_redis_url(store_url(url.format("p@ss", password)))
    assert (parsed.login, parsed.sentinel_login) == ("fog:p%40ss@", f":{quote(password, safe='')}@")
    assert parsed.min_replicas == (2 if rest else None)
    assert masked(url.format("p@ss", password)) == url.format("***", "***")


@pytest.mark.parametrize(
    ("url", "hint"),
    [
        ("redis+sentinel://:secret@one,two", "name is missing"),
        ("sentinel://:secret@one:26379/0", "name is missing"),
        ("sentinel://:secret@one:26379/0;sentinel://:secret@two:26379/0", "commas"),
        ("redis+sentinel://:secret@one,two/0/main", "database"),
        ("redis+sentinel://:secret@one,,two/main", "host1:26379"),
        ("redis+sentinel://fog:secret/main", "host1:26379"),
        ("redis://:secret@one,two/0", "redis+sentinel://"),
        ("redis://:secret@one?min_replicas=all", "min_replicas"),
        ("unix://:secret@redis.sock", "absolute path"),
    ],
)
def test_invalid_url_is_explained_without_its_password(url, hint):
    with pytest.raises(ConfigError) as caught:
        store_url(url)
    assert hint in str(caught.value)
    assert "secret" not in str(caught.value)


def test_database_must_be_a_number():
    with pytest.raises(ConfigError, match="database"):
        parse_redis_url("redis://host/abc")


def test_misspelled_parameter_is_rejected_by_name():
    with pytest.raises(ConfigError, match="'min_replica'"):
        create_store("redis://:secret@host/0?min_replica=1", "test")
