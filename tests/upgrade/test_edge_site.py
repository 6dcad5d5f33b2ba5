"""A site that was enrolled by version 0.3 keeps working while its center, and then the site itself, is upgraded."""

from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path
from secrets import token_hex
from typing import Any

import anyio
import pytest

from tests.support.fog import Services
from tests.support.polling import eventually
from tests.upgrade.machines import WAIT_S, Machine, embedded_services, empty_center

pytestmark = [pytest.mark.slow, pytest.mark.services, pytest.mark.also_up, pytest.mark.asyncio]

SITE = f"north-{token_hex(3)}"
GRANTS = ("--runs", "cams", "--submits", "shop", "--submits", "cams", "--publishes", "shop.#")


@dataclass
class Edge:
    """A center and its site.

    Attributes:
        ids: The IDs of the tasks that were unfinished when the center or the site was upgraded.
        backlog: The IDs of the tasks in the site's backlog.
    """

    center: Machine
    site: Machine
    ids: dict[str, str] = field(default_factory=dict)
    backlog: dict[str, Any] = field(default_factory=dict)

    async def start_center(self) -> None:
        if self.center.services.is_up:
            await self.center.up("app:shop", "app:cams")
            return
        await self.center.run("topology", "apply")
        await self.center.serve("run", "dlq-reaper")
        for service in ("app:shop", "app:cams"):
            await self.center.serve("worker", service, "--processes", "1")

    async def start_site(self) -> None:
        process = await self.site.up("app:cams", "--join", "token")
        await process.line("worker-cams is up", WAIT_S)

    async def start_old_release(self) -> None:
        await self.start_center()
        token = await self.center.run("site", "add", SITE, *GRANTS, "--address", self.center.services.address)
        (self.site.folder / "token").write_text(token)
        await self.start_site()
        self.ids = await self.site.call("start_site_work")
        await self.center.wait_for("forwarded on 0.3", "training on 0.3")

    async def upgrade_center(self) -> None:
        """Upgrade the center while the site is running one of its tasks and is collecting a backlog."""
        self.ids["held"] = await self.center.submit("hold", "held", on=SITE)
        await self.site.wait_for("held on 0.3")
        await self.center.stop()
        self.backlog = await self.site.call("fill_backlog", "backlog")
        self.center.install_new_release()
        await self.start_center()
        (self.site.folder / "release").touch()

    async def upgrade_site(self) -> None:
        """Upgrade the center, and then the site, while each of them has messages for the other."""
        await self.center.stop()
        self.center.install_new_release()
        await self.start_center()
        notifier = await self.site.submit("notify", "message")
        await self.site.result(notifier, "cams")

        await self.center.stop()
        self.backlog = await self.site.call("fill_backlog", "backlog")
        await self.site.stop()
        await self.start_center()
        self.ids["waiting"] = await self.center.submit("greet", "waiting", on=SITE)
        self.site.install_new_release()
        await self.start_site()

    async def problems(self) -> list[dict[str, Any]]:
        status = await self.center.query("status")
        return status["problems"]

    async def wait_for_problem(self, code: str) -> None:
        async def is_reported() -> bool:
            return any(problem["code"] == code and SITE in problem["what"] for problem in await self.problems())

        await eventually(is_reported, f"the problem {code}", WAIT_S)


@pytest.fixture(scope="class")
def old_edge(old_python: Path, shared_services: Services, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Edge]:
    folder = tmp_path_factory.mktemp("upgrade")
    with (
        empty_center(folder / "center", old_python, shared_services) as center,
        Machine(folder / SITE, old_python, embedded_services()) as site,
    ):
        site.settings |= {"NODE__MEMORY_MB": "1000", "UPLINK__EVENTS": "shop.#"}
        edge = Edge(center, site)
        anyio.run(edge.start_old_release)
        yield edge
        if not shared_services.is_up:
            shared_services.api("DELETE", f"/users/site.{SITE}")


class SiteTests:
    """The behavior of a site whose center has version 0.4. `release` is the site's version."""

    release: str

    async def test_backlog_is_forwarded_and_returns_results(self, edge: Edge):
        values = await edge.site.call("results", "shop", edge.backlog["tasks"])
        assert values == [f"backlog task {number} on 0.4" for number in range(50)]

    async def test_duplicates_in_the_backlog_run_once(self, edge: Edge):
        await edge.site.call("results", "shop", edge.backlog["duplicates"])
        assert edge.center.ledger().count("backlog duplicate on 0.4") == 1

    async def test_file_in_the_backlog_is_intact(self, edge: Edge):
        assert await edge.site.call("is_reversed_photo", "shop", edge.backlog["file"])

    async def test_limited_task_in_the_backlog_runs(self, edge: Edge):
        assert await edge.site.result(edge.backlog["limited"]) == "backlog limited on 0.4"

    async def test_flow_in_the_backlog_finishes(self, edge: Edge):
        assert await edge.site.call("flow_result", edge.backlog["flow"]) == "left on 0.4 + right on 0.4 on 0.4"

    async def test_event_in_the_backlog_is_handled(self, edge: Edge):
        await edge.center.wait_for("backlog event on 0.4")

    async def test_tells_in_the_backlog_arrive_in_order(self, edge: Edge):
        assert await edge.center.call("items", "backlog", 2) == ["first on 0.4", "second on 0.4"]

    async def test_task_forwarded_to_the_old_center_returns_its_result(self, edge: Edge):
        assert await edge.site.result(edge.ids["forwarded"]) == "forwarded on 0.4"

    async def test_task_offloaded_to_the_old_center_returns_its_result(self, edge: Edge):
        assert await edge.site.result(edge.ids["offloaded"], "cams") == "training on 0.4"

    async def test_waiting_task_is_offloaded_with_its_file(self, edge: Edge):
        assert await edge.site.call("is_reversed_photo", "cams", edge.backlog["offloadable"])

    async def test_center_knows_the_origin_of_a_task(self, edge: Edge):
        assert await edge.site.result(await edge.site.submit("origin")) == SITE

    async def test_site_calls_a_remote_function(self, edge: Edge):
        assert await edge.site.call("square", 7) == 49

    async def test_site_asks_a_central_actor(self, edge: Edge):
        assert await edge.site.call("add_item", "asked", "tea") == 1

    async def test_site_cancels_a_central_task(self, edge: Edge):
        task_id = await edge.site.submit("echo", "cancelled", delay_s=120)
        await edge.site.call("cancel", "shop", task_id)
        assert await edge.site.call("state", "shop", task_id) == "cancelled"

    async def test_site_runs_a_task_from_the_center(self, edge: Edge):
        task_id = await edge.center.submit("greet", "hello", on=SITE)
        assert await edge.center.result(task_id, "cams") == f"hello on {self.release}"

    async def test_task_from_the_center_carries_files_both_ways(self, edge: Edge):
        task_id = await edge.center.call("submit_photo", "flip", {"on": SITE})
        assert await edge.center.call("is_reversed_photo", "cams", task_id)

    async def test_site_is_listed_as_up(self, edge: Edge):
        [row] = await edge.center.query("site", "list")
        assert (row["name"], row["state"]) == (SITE, "up")

    async def test_status_reports_a_sites_failure_until_it_is_purged(self, edge: Edge):
        async def is_healthy() -> bool:
            return not await edge.problems()

        await edge.site.submit("jam")
        await edge.wait_for_problem("dead_letters")
        await edge.site.run("dlq", "purge", "--all", "--yes")
        await eventually(is_healthy, "a status without problems", WAIT_S)


class TestOldSite(SiteTests):
    release = "0.3"

    @pytest.fixture(scope="class")
    @staticmethod
    def edge(old_edge: Edge) -> Edge:
        anyio.run(old_edge.upgrade_center)
        return old_edge

    async def test_task_from_the_old_center_reports_its_result(self, edge: Edge):
        assert await edge.center.result(edge.ids["held"], "cams") == "held on 0.3"

    async def test_offloaded_task_that_sends_a_message_returns_its_result(self, edge: Edge):
        assert await edge.site.result(await edge.site.submit("notify", "message"), "cams") == "sent"

    async def test_remote_command_asks_for_an_upgrade(self, edge: Edge):
        done = await edge.center.start("fogactors", "dlq", "list", "--site", SITE).wait(WAIT_S)
        assert "0.4" in done.err

    async def test_site_over_its_quota_is_throttled_and_loses_nothing(self, edge: Edge):
        await edge.center.run("site", "update", SITE, "--max-rate", "3")
        backlog = await edge.site.call("fill_backlog", "throttled")
        await edge.wait_for_problem("uplink_throttled")
        await edge.center.run("site", "update", SITE, "--max-rate", "1000")
        values = await edge.site.call("results", "shop", backlog["tasks"])
        assert values == [f"throttled task {number} on 0.4" for number in range(50)]


class TestUpgradedSite(SiteTests):
    release = "0.4"

    @pytest.fixture(scope="class")
    @staticmethod
    def edge(old_edge: Edge) -> Edge:
        anyio.run(old_edge.upgrade_site)
        return old_edge

    async def test_task_sent_during_the_upgrade_runs(self, edge: Edge):
        assert await edge.center.result(edge.ids["waiting"], "cams") == "waiting on 0.4"

    async def test_queued_message_of_an_offloaded_task_arrives(self, edge: Edge):
        await edge.site.wait_for("message on 0.4")

    async def test_remote_command_runs(self, edge: Edge):
        assert await edge.center.query("dlq", "list", "--site", SITE) == []
