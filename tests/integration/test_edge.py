"""Test a `fogactors up --uplink` process with a real center. The site logs in with the `site` role."""

from __future__ import annotations

import json
import random
import resource
import shutil
import time
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from secrets import token_hex
from typing import Any
from urllib.parse import urlsplit

import anyio
import psutil
import pytest

from fogactors import Service
from fogactors.core.scopes import background
from fogactors.errors import AccessRefused, BusError
from fogactors.tasks.routes import TaskRoutes
from fogactors.wire.access import User, user_definitions
from fogactors.wire.topology import TASK_QUEUES
from tests.integration import edge_app
from tests.integration.fog import Command, Fog, Services, connected, open_store
from tests.integration.lan import OUTSIDE, Lan
from tests.integration.page import free_port
from tests.integration.tls import TlsRabbitMQ, TlsRedis, make_authority
from tests.services import ServiceUnavailable, skip_or_fail
from tests.services.archive import ensure_tools
from tests.store.walled import AclRedis
from tests.support.errors import Mentions
from tests.support.polling import eventually
from tests.support.proxy import TcpProxy
from tests.swarm.shell import run

pytestmark = [pytest.mark.services, pytest.mark.asyncio]

TIERS = ("light", "medium", "heavy")
SITE = User(f"north-{token_hex(3)}", ("site",), password=token_hex(12), services=("cams",))
APP = User(f"app-{token_hex(3)}", ("task-submitter",), password=token_hex(12))
WAIT_S = 120


@pytest.fixture(scope="module")
def center(services: Services) -> Iterator[Services]:
    redis = AclRedis({"site": SITE, "app": APP})
    try:
        anyio.run(redis.start)
    except ServiceUnavailable as error:
        skip_or_fail(error)
    services.api("POST", "/definitions", user_definitions([SITE, APP], TIERS, services.vhost))
    yield replace(services, redis_url=redis.url)
    for user in (SITE, APP):
        services.api("DELETE", f"/users/{user.name}")
    anyio.run(redis.stop, 0)


def _as(user: User, url: str, port: int = 0) -> str:
    parts = urlsplit(url)
    return parts._replace(netloc=f"{user.name}:{user.password}@127.0.0.1:{port or parts.port}").geturl()


@dataclass
class Edge:
    """A site and the worker of the center."""

    fog: Fog
    center: Services
    urls: list[str]
    set_link: Callable[[bool], None]
    address: str = field(default_factory=lambda: f"127.0.0.1:{free_port()}")
    via: tuple[str, ...] = ()

    async def start_worker(self) -> None:
        shutil.copy(edge_app.__file__, self.fog.folder)
        await self.fog.start("worker", "edge_app:hub", services=self.center).line(" is up ")

    async def start_site(self, **settings: str) -> Command:
        site = self.fog.start(
            *("up", "edge_app:cams", "--name", SITE.name, "--data", "site", "--listen", self.address),
            *("--uplink", self.urls[0]),
            services=Services("", ""),
            via=self.via,
            UPLINK__STORE_URL=self.urls[1],
            UP__PASSWORD=SITE.password,
            CONSOLE__PORT="0",
            RUNTIME_DIR=str(self.fog.folder),
            **settings,
        )
        await site.line("worker-cams is up")
        return site

    def at_site(self) -> Any:
        """Return the task `record` of a client that connects to the site."""
        url = f"amqp://up:{SITE.password}@{self.address}"
        return Service("hub", url=url, store=url).task(name="record", result_ttl=3600)(edge_app.record.fn)

    def at_center(self) -> Any:
        """Return the task `relay` of a client that connects to the center."""
        cams = Service("cams", url=_as(APP, self.center.amqp_url), store=_as(APP, self.center.redis_url))
        return cams.task(name="relay", on=SITE.name)(edge_app.relay.fn)

    async def wait_for_site(self) -> None:
        async with open_store(self.center) as store:
            await eventually(lambda: store.members("fog:placements:cams"), "the site's queues")


@asynccontextmanager
async def behind_proxy(fog: Fog, center: Services) -> AsyncIterator[Edge]:
    def set_link(is_up: bool) -> None:
        for proxy in proxies:
            proxy.refusing = not is_up
            if not is_up:
                proxy.cut()

    async with AsyncExitStack() as stack:
        urls = center.amqp_url, center.redis_url
        proxies = [await stack.enter_async_context(TcpProxy.to("127.0.0.1", urlsplit(url).port)) for url in urls]
        edge = Edge(fog, center, [_as(SITE, url, it.port) for url, it in zip(urls, proxies, strict=True)], set_link)
        await edge.start_worker()
        yield edge


async def survive_outage(edge: Edge, offline_s: float, flaps: int, flap_s: float) -> None:
    """Submit up to 100 tasks per second through an outage, a crash of the site and a flapping link."""
    rng, record = random.Random(1), edge.at_site()
    confirmed, outcomes = list[str](), dict[str, bytes]()

    async def submit() -> None:
        while True:
            key = token_hex(8) if rng.random() < 0.1 else None
            task = record.options(priority=rng.choice(["high", "normal", "low"]), idempotency_key=key)
            with suppress(BusError):
                confirmed.append((await task.submit("x" * 1000)).id)
            await anyio.sleep(0.01)

    async def read_outcomes() -> bool:
        for task_id in await store.finished([each for each in confirmed if each not in outcomes]):
            outcomes[task_id] = bytes((await store.result(task_id)).value)
        return len(outcomes) == len(confirmed)

    # If Redis is slow to reply, the worker leaves its results in the broker, and only a reaper records them.
    await edge.fog.role("dlq-reaper", services=edge.center)
    first = await edge.start_site()
    async with open_store(edge.center) as store, record.service:
        async with background(submit):
            await eventually(lambda: store.finished(confirmed), "the first results")
            lines, process = len(first.log), psutil.Process(first.process.pid)
            edge.set_link(False)
            await anyio.sleep(offline_s / 2)
            before = process.memory_info().rss
            await anyio.sleep(offline_s / 2)
            growth_mb = (process.memory_info().rss - before) / 2**20
            first.kill9()
            second = await edge.start_site()
            for _ in range(flaps):
                for is_up in (True, False):
                    edge.set_link(is_up)
                    await anyio.sleep(rng.uniform(0, flap_s))
                await read_outcomes()
            edge.set_link(True)
        await eventually(read_outcomes, "a result for every confirmed task", WAIT_S + offline_s)
        await (await record.options(priority="low").submit()).result(WAIT_S)
        assert {each: bytes((await store.result(each)).value) for each in confirmed} == outcomes
    log = [each["event"] for each in first.log[lines:] + second.log]
    print(f"{len(confirmed)} tasks, {before >> 20} MiB + {growth_mb:.1f} MiB, log lines: {log}")  # noqa: T201
    assert growth_mb < 10
    assert len(log) < 20, f"{first}\n{second}"
    assert (await second.stop()).code == 0


@pytest.mark.parametrize(("offline_s", "flaps"), [(2, 4), pytest.param(600, 50, marks=pytest.mark.slow)])
async def test_confirmed_tasks_survive_outage_crash_and_flaps(fog, center, offline_s, flaps):
    async with behind_proxy(fog, center) as edge:
        await survive_outage(edge, offline_s, flaps, flap_s=1 if flaps < 10 else 4)


@pytest.mark.parametrize("skew", ["-1d", pytest.param("+1d", marks=pytest.mark.slow)])
async def test_wrong_site_clock_is_reported_and_corrected(fog, center, skewed, skew):
    async with behind_proxy(fog, center) as edge:
        with skewed(skew):
            site = await edge.start_site()
        await edge.wait_for_site()
        async with (relay := edge.at_center()).service:
            submitted = time.time()
            assert await (await relay.submit(delay_s=3)).result(WAIT_S) > submitted + 2
        assert await site.line("ClockSkewed") == Mentions("NTP")
        assert "refused" not in site.err.lower()


async def test_full_disk_rejects_new_tasks_and_forwards_confirmed_ones(fog, center):
    async with behind_proxy(fog, center) as edge:
        edge.set_link(False)
        site, handles = await edge.start_site(), []
        limit_files = partial(resource.prlimit, site.process.pid, resource.RLIMIT_FSIZE)
        limit_files((2 * 2**20, resource.RLIM_INFINITY))
        async with (record := edge.at_site()).service:
            with suppress(BusError):
                while len(handles) < 100:
                    handles.append(await record.submit("x" * 100_000))
            assert 0 < len(handles) < 100
            await site.line("the journal cannot be written")
            edge.set_link(True)
            for handle in handles:
                await handle.result(WAIT_S)


async def test_center_shows_a_sites_failure_until_it_is_purged(fog, center):
    async def site_problems() -> list[str]:
        problems = json.loads((await fog.run("status", "--json", services=center)).out)["problems"]
        return [each["code"] for each in problems if f"at the site {SITE.name}" in each["what"]]

    async def is_healthy() -> bool:
        return not await site_problems()

    async with behind_proxy(fog, center) as edge:
        await edge.start_site(HEARTBEAT__INTERVAL_S="1")
        url = f"amqp://up:{SITE.password}@{edge.address}"
        async with Service("cams", url=url, store=url) as cams:
            await (await cams.task(name="analyze")(edge_app.analyze.fn).submit()).outcome(WAIT_S)
        await eventually(site_problems, "the site's report")
        assert await site_problems() == ["dead_letters"]
        shown = await fog.run("site", "show", SITE.name, services=center)
        assert shown.out == Mentions("version", "1.4.0")
        assert shown.out == Mentions("edge_app.py", "in analyze")
        listed = await fog.run("site", "list", "--json", services=center)
        assert [(each["name"], each["version"]) for each in json.loads(listed.out)] == [(SITE.name, "1.4.0")]
        assert (await fog.run("dlq", "purge", "--all", "--yes", services=Services(url, "", url))).code == 0
        await eventually(is_healthy, "the site's next report")


async def test_site_cannot_read_tasks_of_others(center):
    cams, hub = (TaskRoutes(TIERS, name, service=name) for name in ("cams", "hub"))
    async with connected(center) as admin, connected(center.as_user(SITE.name, SITE.password)) as site:
        for routes, placement in ((cams, "light@south"), (hub, f"light@{SITE.name}"), (hub, "light")):
            await admin.declare(routes.topology_of(placement))
            queue = routes.of("normal", placement).queue
            with pytest.raises(AccessRefused):
                await site.consume(queue, print, prefetch=1)
            with pytest.raises(AccessRefused):
                await site.open_exclusive(f"ctl.{SITE.name}.spy", ((TASK_QUEUES, queue),))


@pytest.fixture
def lossy(tmp_path: Path) -> Iterator[Edge]:
    """A site in a separate network namespace. Its link uses TLS, loses 2% of the packets, and can drop all of them."""
    ca, fog = make_authority(tmp_path, "ours"), Fog(Services("", ""), tmp_path)
    broker, redis = TlsRabbitMQ(ca), TlsRedis(ca)

    def set_link(is_up: bool) -> None:
        ports, drop = f"{{ {broker.port}, {redis.port} }}", "numgen random mod 100 < 2 drop" if is_up else "drop"
        # The servers listen only on loopback. Drop packets where they arrive, so that their senders get no error.
        (tmp_path / "center.nft").write_text(f"""flush ruleset
            table ip uplink {{
                chain loss {{ type filter hook prerouting priority -300; iifname clients tcp dport {ports} {drop}; }}
                chain servers {{ type nat hook prerouting priority -100; tcp dport {ports} dnat to 127.0.0.1; }}
            }}
        """)
        (tmp_path / "site.nft").write_text(f"""flush ruleset
            table ip uplink {{ chain loss {{ type filter hook input priority 0; tcp sport {ports} {drop}; }}; }}
        """)
        run((*lan.enter, "nft", "-f", str(tmp_path / "center.nft")))
        run((*host.enter, "nft", "-f", str(tmp_path / "site.nft")))

    try:
        anyio.run(partial(ensure_tools, nft="nftables"))
        with Lan.open(tmp_path, ("site",)) as lan, lan.entered():
            host = lan.hosts["site"]
            run((*lan.enter, "sysctl", "net.ipv4.conf.clients.route_localnet=1"))
            try:
                anyio.run(broker.start)
                anyio.run(redis.start)
                center = Services(broker.amqp_url, broker.management_url, redis.url)
                assert anyio.run(partial(fog.run, "topology", "apply", services=center)).code == 0
                set_link(True)
                urls = [url.replace("127.0.0.1", OUTSIDE) for url in (broker.amqp_url, redis.url)]
                yield Edge(fog, center, urls, set_link, f"{host.address}:5672", host.enter)
            finally:
                fog.clean_up()
                anyio.run(broker.stop, 0)
                anyio.run(redis.stop, 0)
    except ServiceUnavailable as error:
        skip_or_fail(error)


@pytest.mark.slow
async def test_confirmed_tasks_survive_packet_loss_and_blackhole(lossy):
    await lossy.start_worker()
    await survive_outage(lossy, offline_s=600, flaps=50, flap_s=12)


@pytest.mark.slow
async def test_expired_certificate_is_reported_and_loses_nothing(lossy, skewed):
    await lossy.start_worker()
    with skewed("+3d"):  # The certificates are valid for two days.
        site = await lossy.start_site()
    async with (record := lossy.at_site()).service:
        handle = await record.submit()
        assert await site.line("UplinkProblem") == Mentions("certificate has expired")
        await site.stop()
        await lossy.start_site()
        await handle.result(WAIT_S)
