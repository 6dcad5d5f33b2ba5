"""Connections through the proxy that `HTTPS_PROXY` specifies. Only the uplink of an edge site uses one."""

from __future__ import annotations

import ipaddress
import socket
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Final
from urllib.parse import urlsplit
from urllib.request import proxy_bypass_environment  # pyright: ignore[reportAttributeAccessIssue, reportUnknownVariableType]

import python_socks
from python_socks.async_.asyncio import Proxy as ProxyClient

from fogactors.errors import AccessRefused, BusUnavailable, ConfigError

_DEFAULT_PORTS: Final = {"http": 80, "socks4": 1080, "socks5": 1080}
_AUTHENTICATION_FAILED: Final = (401, 407)


@dataclass(frozen=True, slots=True)
class Proxy:
    """An HTTP or SOCKS proxy.

    Attributes:
        url: The proxy's URL, which may contain a password.
        exceptions: The value of `NO_PROXY`.
    """

    url: str = field(repr=False)
    exceptions: str = ""

    @classmethod
    def from_environment(cls, environment: Mapping[str, str]) -> Proxy | None:
        """Return the configured proxy, if any. As in curl, the lowercase variables take precedence.

        Raises:
            ConfigError: The URL is invalid. The message omits it, because it may contain a password.
        """
        url = (environment.get("https_proxy") or environment.get("HTTPS_PROXY") or "").strip()
        if not url:
            return None
        if "://" not in url:
            url = f"http://{url}"
        url = url.replace("socks5h://", "socks5://", 1)  # The proxy always resolves the name.
        try:
            parts = urlsplit(url)
            if parts.scheme not in _DEFAULT_PORTS or not parts.hostname:
                raise ValueError
            if parts.port is None:
                url = parts._replace(netloc=f"{parts.netloc}:{_DEFAULT_PORTS[parts.scheme]}").geturl()
        except ValueError:
            raise ConfigError(
                "HTTPS_PROXY must be a URL such as http://user:password@host:3128 or socks5://host:1080, with any "
                "special characters in the password percent-encoded; an https:// proxy is not supported"
            ) from None
        return cls(url, environment.get("no_proxy") or environment.get("NO_PROXY") or "")

    def __str__(self) -> str:
        return urlsplit(self.url).netloc.rpartition("@")[2]

    def applies_to(self, host: str, port: int) -> bool:
        """Return whether a connection must use the proxy. As in Go, a connection to the loopback address never does."""
        if host == "localhost" or proxy_bypass_environment(f"{host}:{port}", {"no": self.exceptions}):
            return False
        try:
            address = ipaddress.ip_address(host)
        except ValueError:
            return True
        for exception in self.exceptions.split(","):
            with suppress(ValueError):
                if address in ipaddress.ip_network(exception.strip(), strict=False):
                    return False
        return not address.is_loopback

    async def connect(self, host: str, port: int) -> socket.socket:
        """Return a socket that is connected to a host through the proxy. The caller must apply a timeout.

        Raises:
            AccessRefused: The proxy has rejected the login.
            BusUnavailable: The proxy is unavailable, or has not established the connection.
        """
        try:
            return await ProxyClient.from_url(self.url, rdns=True).connect(host, port)
        except python_socks.ProxyError as error:
            if error.error_code in _AUTHENTICATION_FAILED or "authentication" in str(error).lower():
                raise AccessRefused(f"the proxy {self} requires a valid login in HTTPS_PROXY ({error})") from None
            raise BusUnavailable(f"the proxy {self} could not connect to {host}:{port}: {error}") from None
        except (OSError, EOFError) as error:
            raise BusUnavailable(f"cannot connect to the proxy {self}: {error}") from None
