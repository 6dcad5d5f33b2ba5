"""An upgraded center rejects an old site, which keeps its backlog and forwards it after its own upgrade."""

from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path
from secrets import token_hex

import anyio
import pytest

from tests.support.fog import Command, Services
from tests.upgrade.machines import WAIT_S, Machine, embedded_services, empty_center

pytestmark = [pytest.mark.slow, pytest.mark.services, pytest.mark.also_up, pytest.mark.asyncio]

SITE = f"north-{token_hex(3)}"
GRANTS = ("--runs", "cams", "--submits", "shop", "--publishes", "shop.#")


@dataclass
class Edge:
    """A center and its site.

    Attributes:
        ids: The IDs of the work that was waiting when the site was upgraded.
        ledger_of_old_site: What both machines had recorded before the site was upgraded.
    """

    center: Machine
    site: Machine
    ids: dict[str, str] = field(default_factory=dict)
    ledger_of_old_site: list[str] = field(default_factory=list)

    async def start_center(self) -> None:
        if self.center.services.is_up:
            await self.center.up("app:shop")
            return
        await self.center.run("topology", "apply")
        await self.center.serve("run", "dlq-reaper")
        await self.center.serve("worker", "app:shop", "--processes", "1")

    async def start_site(self) -> Command:
        process = await self.site.up("app:cams", "--join", "token")
        await process.line("worker-cams is up", WAIT_S)
        return process

    async def upgrade(self) -> None:
        await self.start_center()
        token = await self.center.run("site", "add", SITE, *GRANTS, "--address", self.center.services.address)
        (self.site.folder / "token").write_text(token)
        old_site = await self.start_site()
        await self.site.result(await self.site.submit("echo", "connected"))

        await self.center.stop()
        self.ids = await self.site.call("fill_backlog")
        self.center.install_new_release()
        await self.start_center()
        self.ids["greeting"] = await self.center.submit("greet", "greeting", on=SITE)
        if self.center.services.is_up:
            await self.center.processes[0].line("fogactors versions differ", WAIT_S)
        else:
            await old_site.line("same fogactors version", WAIT_S)
        await self.site.stop()
        self.ledger_of_old_site = self.center.ledger() + self.site.ledger()

        self.site.install_new_release()
        await self.start_site()


@pytest.fixture(scope="module")
def edge(old_python: Path, shared_services: Services, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Edge]:
    folder = tmp_path_factory.mktemp("upgrade")
    with (
        empty_center(folder / "center", old_python, shared_services) as center,
        Machine(folder / SITE, old_python, embedded_services()) as site,
    ):
        site.settings |= {"UPLINK__EVENTS": "shop.#"}
        edge = Edge(center, site)
        anyio.run(edge.upgrade)
        yield edge
        if not shared_services.is_up:
            shared_services.api("DELETE", f"/users/site.{SITE}")


async def test_old_site_exchanges_no_work(edge: Edge):
    assert [line for line in edge.ledger_of_old_site if "schedule" not in line] == ["connected on old"]


async def test_task_in_the_backlog_returns_its_result(edge: Edge):
    assert await edge.site.result(edge.ids["task"]) == "backlog task on new"


async def test_file_in_the_backlog_is_intact(edge: Edge):
    assert await edge.site.call("is_reversed_photo", "shop", edge.ids["file"])


async def test_flow_in_the_backlog_finishes(edge: Edge):
    assert await edge.site.call("flow_result", edge.ids["flow"]) == "left on new + right on new on new"


async def test_event_in_the_backlog_is_handled(edge: Edge):
    await edge.center.wait_for("backlog event on new")


async def test_tells_in_the_backlog_arrive_in_order(edge: Edge):
    assert await edge.center.call("items", "backlog", 2) == ["first on new", "second on new"]


async def test_task_from_the_center_waits_for_the_upgrade(edge: Edge):
    assert await edge.center.result(edge.ids["greeting"], "cams") == "greeting on new"
