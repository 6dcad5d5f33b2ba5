"""Test an uplink that must use an HTTP proxy."""

from __future__ import annotations

import socket
import subprocess
from collections.abc import Iterator
from contextlib import suppress

import anyio
import pytest

from fogactors.bus.proxy import Proxy
from fogactors.errors import AccessRefused
from tests.edge.fleet import WAIT_S, Fleet
from tests.services import ServiceUnavailable, skip_or_fail
from tests.services.archive import ensure_tools
from tests.support.errors import Mentions
from tests.support.page import free_port
from tests.support.polling import eventually

CENTER_HOST = "127.1"
"""A spelling of the loopback address that does not bypass the proxy."""
LOGIN = "north:s3cret-word"


@pytest.fixture
def proxy(tmp_path) -> Iterator[str]:
    """Run tinyproxy with a login, and yield its address."""
    try:
        anyio.run(lambda: ensure_tools(tinyproxy="tinyproxy-bin"))
    except ServiceUnavailable as error:
        skip_or_fail(error)

    def is_listening() -> bool:
        with suppress(OSError), socket.create_connection(("127.0.0.1", port)):
            return True
        return False

    port = free_port()
    config = tmp_path / "tinyproxy.conf"
    config.write_text(f"Port {port}\nListen 127.0.0.1\nBasicAuth {LOGIN.replace(':', ' ')}\nLogLevel Connect\n")
    with (tmp_path / "proxy.log").open("w") as log:
        process = subprocess.Popen(["tinyproxy", "-d", "-c", config], stdout=log, stderr=log)
    try:
        anyio.run(eventually, is_listening)
        yield f"127.0.0.1:{port}"
    finally:
        process.kill()
        process.wait()


@pytest.mark.system
@pytest.mark.asyncio
async def test_uplink_uses_the_proxy_with_its_login(tmp_path, proxy):
    with Fleet.open(tmp_path) as fleet:
        await fleet.start_center()
        address = fleet.center.address.replace("127.0.0.1", CENTER_HOST)
        site = await fleet.add_site("north", "--address", address)

        rejected = site.start(via=(f"https_proxy=http://north:wrong-word@{proxy}", "no_proxy=example.org"))
        assert await rejected.line("UplinkProblem", WAIT_S) == Mentions(f"the proxy {proxy} requires a valid login")
        assert "wrong-word" not in (await rejected.stop()).err

        bypassing = site.start(via=(f"https_proxy=http://north:wrong-word@{proxy}", f"no_proxy={CENTER_HOST}"))
        await bypassing.line("UplinkHealthy", WAIT_S)
        await bypassing.stop()

        await site.start(via=(f"https_proxy=http://{LOGIN}@{proxy}", "no_proxy=example.org")).line("UplinkHealthy")
        assert (await fleet.run("status", "--site", "north")).out == Mentions("north")
        assert (tmp_path / "proxy.log").read_text() == Mentions(f'Established connection to host "{CENTER_HOST}"')


@pytest.mark.parametrize(
    ("exceptions", "host", "applies"),
    [
        ("", "fog.example.org", True),
        ("", "localhost", False),
        ("", "127.0.0.1", False),
        ("*", "fog.example.org", False),
        ("other.org, .example.org", "fog.example.org", False),
        ("example.org", "fogexample.org", True),
        ("fog.example.org:5671", "fog.example.org", False),
        ("fog.example.org:443", "fog.example.org", True),
        ("10.0.0.0/8", "10.1.2.3", False),
        ("10.0.0.0/8", "192.0.2.1", True),
        ("2001:db8::/32", "2001:db8::1", False),
    ],
)
def test_no_proxy_lists_the_hosts_that_are_reached_directly(exceptions, host, applies):
    proxy = Proxy.from_environment({"HTTPS_PROXY": "proxy:3128", "NO_PROXY": exceptions})
    assert proxy.applies_to(host, 5671) == applies


@pytest.mark.parametrize(
    "url",
    [
        "https://a:secret@proxy:1",
        "http://a:secret@proxy:port",
        "http://a:secret/b@proxy",
        "http://a:b@secret/c@proxy",
        "http://a:secret%E2%82%AC@proxy",
    ],
)
@pytest.mark.asyncio
async def test_invalid_proxy_url_is_rejected_on_use_without_showing_its_password(url):
    proxy = Proxy.from_environment({"HTTPS_PROXY": url})
    with pytest.raises(AccessRefused, match="HTTPS_PROXY must be") as caught:
        await proxy.connect("fog.example.org", 5671)
    assert "secret" not in str(caught.value)
