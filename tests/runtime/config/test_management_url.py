"""Tests of how the URL of the broker's management API is chosen."""

from __future__ import annotations

import asyncio

import pytest

from fogactors.ops import topology
from fogactors.ops.topology import management_urls
from fogactors.runtime.config.settings import load
from tests.support.errors import Mentions


@pytest.mark.parametrize(
    ("url", "expected"),
    [
        ("amqp://shop:p%40ss@rabbitmq1,rabbitmq2/%2Ffog", "http://shop:p%40ss@rabbitmq1:15672"),
        ("amqps://shop:x@[::1]:5671/?cafile=ca.pem", "https://shop:x@[::1]:15671?cafile=ca.pem"),
    ],
)
def test_management_url_defaults_to_first_broker_host(url: str, expected: str):
    settings = load(None, {"FOGACTORS_BUS__URL": url, "FOGACTORS_STORE__URL": "redis://r"}, default_ok=True)
    assert management_urls(settings)[0] == expected


def test_explicit_management_url_overrides_default():
    given = {"BUS__URL": "amqp://a", "BUS__MANAGEMENT_URL": "http://b:1", "STORE__URL": "redis://r"}
    settings = load(None, {f"FOGACTORS_{key}": value for key, value in given.items()}, default_ok=True)
    assert management_urls(settings)[0] == "http://b:1"


@pytest.mark.asyncio
async def test_management_api_fails_over_to_next_broker(monkeypatch):
    async def answer(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.readuntil(b"\r\n\r\n")
        writer.write(b"HTTP/1.1 200 OK\r\nContent-Type: application/json\r\nContent-Length: 2\r\n\r\n{}")
        await writer.drain()
        writer.close()

    async with await asyncio.start_server(answer, "127.0.0.1") as server:
        live = f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}"
        monkeypatch.setattr(topology, "management_urls", lambda _: ["http://127.0.0.1:1", live])
        settings = load(
            None, {"FOGACTORS_BUS__URL": "amqp://a,b", "FOGACTORS_STORE__URL": "redis://r"}, default_ok=True
        )
        async with topology.open_management(settings) as management:
            assert str(management) == Mentions(live)
