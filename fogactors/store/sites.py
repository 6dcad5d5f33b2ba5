"""The edge sites that are enrolled at a center.

| Key | Type | Content |
|---|---|---|
| `fog:sites` | hash | The JSON of each site's `Enrollment`, by name |
| `fog:sites:certificate` | string | The PEM certificate with which `fogactors up --listen` serves its sites |
| `fog:sites:subscriptions` | set | `<pattern> <queue>` for each event group of a service |
"""

from __future__ import annotations

from contextlib import suppress
from typing import Final

from msgspec import DecodeError, Struct, json

from fogactors.store.scripts import LuaScript
from fogactors.store.transport import Operations, transient

SITES: Final = "fog:sites"
"""The key of the enrollments, and the channel on which their changes are announced."""
CERTIFICATE: Final = transient("fog:sites:certificate")
SUBSCRIPTIONS: Final = "fog:sites:subscriptions"

_READ: Final = LuaScript("nodes/read")


class Enrollment(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A site's grants.

    Attributes:
        runs: The services whose tasks the center can send to the site.
        submits: The central services whose tasks, flows, actors and remote functions the site may use.
        publishes: The patterns of the events that the site may publish.
        labels: The labels by which `submit_each` can select the site.
        key: The key with which gateways sign the IDs of the tasks that they send to the site. The site never sees it.
        password_sha256: The hash of the site's password, if the broker is `fogactors up`.
    """

    name: str
    runs: tuple[str, ...] = ()
    submits: tuple[str, ...] = ()
    publishes: tuple[str, ...] = ()
    labels: tuple[str, ...] = ()
    key: str
    password_sha256: str = ""


class SiteStore(Operations):
    """The store operations for enrollments."""

    async def read(self) -> dict[str, Enrollment]:
        """Return the enrollments by name."""
        fields = await _READ.run(self.transport, "read the sites", nodes=SITES, durable=False)
        return decode_sites(fields)

    async def names(self) -> list[str]:
        """Return the names of the enrolled sites. Unlike `read`, this needs no access to their signing keys."""
        names = await self.transport.command("list the sites", "HKEYS", SITES, durable=False)
        return sorted(name.decode(errors="replace") for name in names)

    async def write(self, site: Enrollment, *, if_absent: bool = False) -> None:
        """Add or replace an enrollment, and notify the gateways."""
        command = "HSETNX" if if_absent else "HSET"
        await self._change(command, site.name, json.encode(site))

    async def remove(self, name: str) -> None:
        """Remove an enrollment, and notify the gateways."""
        await self._change("HDEL", name)

    async def _change(self, command: str, *arguments: str | bytes) -> None:
        await self.transport.command("change a site", command, SITES, *arguments)
        await self.transport.command("change a site", "PUBLISH", SITES, "{}", durable=False)


def decode_sites(fields: list[bytes]) -> dict[str, Enrollment]:
    """Convert a reply to `HGETALL`. Unreadable records are skipped."""
    sites: dict[str, Enrollment] = {}
    for body in fields[1::2]:
        with suppress(DecodeError):
            site = json.decode(body, type=Enrollment)
            sites[site.name] = site
    return dict(sorted(sites.items()))
