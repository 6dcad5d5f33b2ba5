"""Query broker nodes through their management API, falling back to the command-line tools.

An HTTP request takes milliseconds, whereas a command uses more than a second of CPU time. On a busy machine, polling
with commands would delay the recovery of a failed broker. The commands remain necessary, because the API is unavailable
until a node has booted and the sentinel's user exists, and because only the commands report why a node is unreachable.
"""

from __future__ import annotations

import json
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from typing import Any, Final

import anyio

from fogactors.bus.management import Management
from fogactors.cluster.config import ClusterConfig, host_of
from fogactors.cluster.ctl import Ctl, Status
from fogactors.errors import FogError

API_TIMEOUT_S: Final = 5.0
_ALARMS: Final = {"mem_alarm": "memory", "disk_free_alarm": "disk"}


class NodeQueries:
    """The read-only queries that a sentinel sends to the cluster's nodes.

    Args:
        config: The cluster's settings.
        ctl: The command-line tools, which are used whenever an API request fails.
        urls: The management API URL of each host. Nodes that share a host are always queried with `ctl`.
    """

    def __init__(self, config: ClusterConfig, ctl: Ctl, urls: Mapping[str, str]) -> None:
        hosts = [host_of(node) for node in config.nodes]
        self._ctl = ctl
        self._urls = {host: url for host, url in urls.items() if hosts.count(host) == 1}

    async def status(self, node: str) -> Status:
        """Return the cluster status as reported by `node`. Alarms may be a few seconds old. Raises `CtlFailed`."""
        rows = await self._request(node, Management.nodes) or []
        running = [row for row in rows if row["running"]]
        # A node that has only just booted has no statistics yet, so its alarms are unknown.
        if not any(row["name"] == node and "mem_alarm" in row for row in running):
            return await self._ctl.status(node)
        return Status(
            members=frozenset(row["name"] for row in rows),
            running=frozenset(row["name"] for row in running),
            partitions={row["name"]: tuple(row["partitions"]) for row in running if row.get("partitions")},
            alarms=frozenset((row["name"], kind) for row in running for key, kind in _ALARMS.items() if row.get(key)),
        )

    async def parameters(self, node: str) -> dict[str, str]:
        """Query `node` for the cluster's global parameters, and return their JSON values. Raises `CtlFailed`."""
        rows = await self._request(node, Management.global_parameters)
        if rows is None:
            return await self._ctl.parameters(node)
        return {row["name"]: json.dumps(row["value"]) for row in rows}

    async def _request(
        self, node: str, request: Callable[[Management], Awaitable[list[dict[str, Any]]]]
    ) -> list[dict[str, Any]] | None:
        """Send a request to a node's management API. Return `None` if the request fails."""
        if (url := self._urls.get(host_of(node))) is not None:
            with suppress(FogError, ValueError), anyio.move_on_after(API_TIMEOUT_S):  # The body may not be JSON.
                async with Management.open(url) as api:
                    return await request(api)
        return None
