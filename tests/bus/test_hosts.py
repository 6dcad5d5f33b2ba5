"""Broker URL parsing and host ordering."""

from __future__ import annotations

import asyncio
import random
import socket

import pytest

from fogactors.bus.hosts import Hosts, parse_hosts
from fogactors.errors import ConfigError
from tests.support.errors import raises


def test_omitted_url_parts_use_defaults():
    assert parse_hosts("amqp://fog1") == Hosts("amqp", "guest", "guest", (("fog1", 5672),), "/")
    assert parse_hosts("amqps://u:p@fog1/") == Hosts("amqps", "u", "p", (("fog1", 5671),), "/")


def test_url_may_contain_multiple_hosts_ports_addresses_and_quoted_parts():
    hosts = parse_hosts("amqp://u%40x:p%2F%3F@fog1:5673,fog2,[::1]:5674,[::2]/%2Ffog")
    assert hosts == Hosts("amqp", "u@x", "p/?", (("fog1", 5673), ("fog2", 5672), ("::1", 5674), ("::2", 5672)), "/fog")


def test_url_accepts_tls_options_and_rejects_other_query_options():
    hosts = parse_hosts("amqps://u:p@fog1/v?cafile=/run/ca.pem&no_verify_ssl=1")
    assert (hosts.vhost, hosts.options) == ("v", (("cafile", "/run/ca.pem"), ("no_verify_ssl", "1")))
    with raises(ConfigError, "cafile"):
        parse_hosts("amqp://fog1/v?heartbeat=5")


@pytest.mark.parametrize(
    "url",
    [
        "fog1:5672",
        "http://u:secret@fog1",
        "amqp://u:secret@",
        "amqp://u:secret@fog1,,fog2",
        "amqp://u:secret@fog1:port",
        "amqp://u:secret@fog1:0",
        "amqp://u:secret@fog1:70000",
        "amqp://u:secret@fog1?nonsense",
        "amqp://u:secret",
        "amqp://u:x?secret",
    ],
)
def test_invalid_url_is_rejected_without_revealing_password(url: str):
    with pytest.raises(ConfigError) as caught:
        parse_hosts(url)
    assert "secret" not in str(caught.value)


def test_string_form_omits_password():
    assert str(parse_hosts("amqp://u:secret@fog1,fog2/%2Ffog")) == "amqp://u@fog1:5672,fog2:5672/%2Ffog"


def test_last_working_host_is_first_and_others_are_shuffled():
    hosts = parse_hosts("amqp://fog1,fog2,fog3,fog4")
    orders = [tuple(hosts.order(2, random.Random(seed))) for seed in range(100)]
    assert {order[0] for order in orders} == {2}
    assert {order[1] for order in orders} == {0, 1, 3}
    assert all(sorted(order) == [0, 1, 2, 3] for order in orders)
    assert {hosts.order(None, random.Random(seed), lost=2)[-1] for seed in range(100)} == {2}
    assert {hosts.order(2, random.Random(seed), lost=2)[-1] for seed in range(100)} == {2}
    assert sorted(hosts.order(2, random.Random(0), lost=2)) == [0, 1, 2, 3]
    first = [hosts.order(None, random.Random(seed))[0] for seed in range(100)]
    assert all(first.count(index) > 10 for index in range(4))


@pytest.mark.asyncio
@pytest.mark.parametrize(
    ("addresses", "expected"),
    [
        (["10.0.0.2", "10.0.0.1"], ["10.0.0.1", "10.0.0.2"]),
        (["10.0.0.1", "2001:db8::1"], ["fog"]),
        (["10.0.0.1", "10.0.0.1"], ["fog"]),
    ],
)
async def test_name_with_many_addresses_becomes_several_hosts(monkeypatch, addresses: list[str], expected: list[str]):
    async def resolve(name: str, port: int, **_: int) -> list[tuple]:
        return [row for address in addresses for row in socket.getaddrinfo(address, port, type=socket.SOCK_STREAM)]

    monkeypatch.setattr(asyncio.get_running_loop(), "getaddrinfo", resolve)
    hosts = await parse_hosts("amqps://fog").resolved(10)
    assert hosts.hosts == tuple((host, 5671) for host in expected)
    certificate_name = dict(hosts.options).get("server_name", hosts.hosts[0][0])
    assert certificate_name == "fog"
