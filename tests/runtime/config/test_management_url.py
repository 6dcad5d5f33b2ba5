"""Tests of how the URL of the broker's management API is chosen."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import pytest

from fogactors.errors import AccessRefused
from fogactors.ops import topology
from fogactors.ops.topology import management_urls
from fogactors.runtime.config.settings import load
from tests.support.errors import Mentions

DOWN = "http://127.0.0.1:1"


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


@asynccontextmanager
async def api(status: str) -> AsyncIterator[str]:
    """Run a server that responds to each request with an HTTP status, and yield its URL."""

    async def answer(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.readuntil(b"\r\n\r\n")
        writer.write(f"HTTP/1.1 {status}\r\nContent-Type: application/json\r\nContent-Length: 2\r\n\r\n{{}}".encode())
        await writer.drain()
        writer.close()

    async with await asyncio.start_server(answer, "127.0.0.1") as server:
        yield f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}"


async def chosen(monkeypatch, *urls: str) -> str:
    monkeypatch.setattr(topology, "management_urls", lambda _: list(urls))
    settings = load(None, {"FOGACTORS_BUS__URL": "amqp://a,b", "FOGACTORS_STORE__URL": "redis://r"}, default_ok=True)
    async with topology.open_management(settings) as management:
        return str(management)


@pytest.mark.asyncio
async def test_management_api_fails_over_to_next_broker(monkeypatch):
    async with api("200 OK") as live:
        assert await chosen(monkeypatch, DOWN, live) == Mentions(live)


@pytest.mark.asyncio
async def test_broker_that_rejects_the_login_is_skipped(monkeypatch):
    async with api("401 Unauthorized") as blank, api("200 OK") as live:
        assert await chosen(monkeypatch, blank, live) == Mentions(live)


@pytest.mark.asyncio
async def test_raises_access_refused_if_no_broker_accepts_the_login(monkeypatch):
    async with api("401 Unauthorized") as rejecting:
        with pytest.raises(AccessRefused):
            await chosen(monkeypatch, rejecting, DOWN)
