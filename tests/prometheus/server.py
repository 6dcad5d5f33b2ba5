"""A real Prometheus that scrapes a metrics sink and evaluates the shipped rules."""

from __future__ import annotations

import shutil
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from subprocess import DEVNULL
from typing import Any

import anyio
import httpx2
import yaml

from tests.services import ServiceUnavailable, skip_or_fail
from tests.services.archive import unpacked_program
from tests.support.page import free_port
from tests.support.polling import eventually

RULES = Path(__file__).parents[2] / "docs/prometheus/alerts.yml"
WAIT_S = 90.0


class Alerts:
    """The alerts of a running Prometheus, identified by their problem codes."""

    def __init__(self, http: httpx2.AsyncClient) -> None:
        self._http = http

    async def firing(self) -> dict[str, dict[str, Any]]:
        """Return each firing alert by its code, or by its name if it has no code. Raises `httpx2.HTTPError`."""
        response = await self._http.get("/api/v1/alerts")
        alerts = response.raise_for_status().json()["data"]["alerts"]
        firing = [alert for alert in alerts if alert["state"] == "firing"]
        return {alert["labels"].get("code", alert["labels"]["alertname"]): alert for alert in firing}

    async def wait_firing(self, code: str, timeout: float = WAIT_S) -> dict[str, Any]:
        """Wait until an alert fires, and return it."""
        found: dict[str, dict[str, Any]] = {}

        async def is_firing() -> bool:
            found.update(await self.firing())
            return code in found

        await eventually(is_firing, f"an alert for {code}", timeout)
        return found[code]

    async def wait_resolved(self, code: str, timeout: float = WAIT_S) -> None:
        """Wait until the sink reports that a problem is absent, and no alert fires for it."""

        async def is_resolved() -> bool:
            response = await self._http.get(
                "/api/v1/query", params={"query": f'fogactors_problem{{code="{code}"}} == 0'}
            )
            return bool(response.json()["data"]["result"]) and code not in await self.firing()

        await eventually(is_resolved, f"the end of the alert for {code}", timeout)

    async def is_ready(self) -> bool:
        try:
            return (await self._http.get("/-/ready")).is_success
        except httpx2.TransportError:
            return False


@asynccontextmanager
async def prometheus(folder: Path, sink_port: int, *, keeps_delays: bool = False) -> AsyncIterator[Alerts]:
    """Run Prometheus. Unless `keeps_delays` is set, the rules lose their `for` delays, which promtool tests."""
    rules = yaml.safe_load(RULES.read_text())
    if not keeps_delays:
        for group in rules["groups"]:
            for rule in group["rules"]:
                rule.pop("for", None)
    config = {
        "global": {"scrape_interval": "2s", "evaluation_interval": "1s"},
        "rule_files": [RULES.name],
        "scrape_configs": [{"job_name": "fogactors", "static_configs": [{"targets": [f"127.0.0.1:{sink_port}"]}]}],
    }
    (folder / RULES.name).write_text(yaml.safe_dump(rules))
    (folder / "prometheus.yml").write_text(yaml.safe_dump(config))
    try:
        program = shutil.which("prometheus") or await unpacked_program("prometheus", "usr/bin/prometheus")
    except ServiceUnavailable as error:
        skip_or_fail(error)
    address = f"127.0.0.1:{free_port()}"
    command = [program, "--config.file=prometheus.yml", "--storage.tsdb.path=tsdb", f"--web.listen-address={address}"]
    async with (
        await anyio.open_process(command, cwd=folder, stdout=DEVNULL, stderr=DEVNULL) as process,
        httpx2.AsyncClient(base_url=f"http://{address}", trust_env=False, timeout=30) as http,
    ):
        try:
            alerts = Alerts(http)
            await eventually(alerts.is_ready, "Prometheus is ready", WAIT_S)
            yield alerts
        finally:
            process.kill()
