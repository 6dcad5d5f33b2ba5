"""Run the central tasks that have `on="<site>"` in a worker process of the site.

uplink                     one_for_one
  heartbeat                adds the process's load to the site's heartbeat at the center
  tier-executor-<service>  added after the first connection
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import AsyncGenerator, Collection
from contextlib import asynccontextmanager, suppress
from dataclasses import replace
from itertools import count
from typing import Final

import anyio
from msgspec import structs

from fogactors.bus.connect import close_bus, sharing_connections
from fogactors.bus.link import OPEN_TIMEOUT_S
from fogactors.config.settings import center_settings
from fogactors.core import RemoveChild, StartChild, SupervisorSpec
from fogactors.edge.site import NAME, RECONNECT, RETRY_LOGIN, SITE
from fogactors.entropy import new_rng
from fogactors.errors import ActorError, BusError, BusUnavailable
from fogactors.roles import ROOT, RoleContext, heartbeat, tier_executor
from fogactors.runtime.connect import Clients, connect, routes_of
from fogactors.runtime.program import START_S, Program, executor_configs, role_context
from fogactors.store.outage import monitor_of
from fogactors.tasks.executor.config import ExecutorConfig
from fogactors.tasks.placement import Placement, place
from fogactors.tasks.requests import PauseState
from fogactors.tasks.task import Registry
from fogactors.tasks.worker import EXECUTOR
from fogactors.wire.topology import Topology

TREE: Final = "central-tasks"
"""The ID of the supervisor of the executors for the center's tasks."""


class CentralTasks:
    """A worker process's connection to the center. Create one with `CentralTasks.start`."""

    def __init__(self, program: Program, clients: Clients, context: RoleContext, problems: dict[str, str]) -> None:
        self._program = program
        self._clients = clients
        self._context = context
        self._problems = problems

    @classmethod
    @asynccontextmanager
    async def start(
        cls, program: Program, services: Collection[str], problems: dict[str, str]
    ) -> AsyncGenerator[CentralTasks]:
        """Report the process's load to the center until the block exits. This does not wait for a connection.

        Args:
            program: The program of the worker process.
            services: The names of the services that it runs.
            problems: Receives the reason why a service's tasks cannot be received, by service.
        """
        settings, center, own = program.settings, center_settings(program.settings), program.context
        monitor_of(center.store.url).is_muted = True  # The site's parent process reports outages of the uplink.
        names, root = [tier_executor.name_of(program.tier, each) for each in services], program.system.ref(ROOT)
        with sharing_connections(center.bus.url, f"{settings.node.name}/site-worker", center.timings):
            async with connect(center, NAME) as clients:
                # This context has separate health checks, because a site is ready even if its uplink is down.
                context = replace(
                    role_context(clients, request_stop=_reject_drain, tier=program.tier),
                    budget=own.budget,
                    part=replace(own.part, pauses=defaultdict(PauseState)),
                    executors=tuple(f"{path}/{name}/{EXECUTOR}" for path in (ROOT, f"{ROOT}/{TREE}") for name in names),
                    process=SITE,
                    instance=own.part.instance,
                )
                tree = SupervisorSpec(id=TREE, exceeded="pause", children=(heartbeat.tree(context),))
                await root.ask(StartChild(tree), timeout=START_S)
                try:
                    yield cls(program, clients, context, problems)
                finally:
                    with anyio.CancelScope(shield=True), suppress(ActorError):
                        await root.ask(RemoveChild(TREE), timeout=settings.shutdown.timeout_s)

    async def serve(self, service: str, registry: Registry) -> None:
        """Wait for the uplink, and start an executor for the service's central tasks that name this site."""
        if not registry.names():
            return
        center, context, routes = self._clients, self._context, routes_of(self._clients.settings, service)
        needs = (task.settings for task in registry.definitions())
        sizes = {place(context.tiers, each.tier, each.cpu, each.memory_mb, is_service=True) for each in needs}
        placements = tuple(sorted(str(Placement(size, context.node)) for size in sizes))

        def configure(tier: str) -> ExecutorConfig:
            config = executor_configs(center.settings, center.store, service)(tier)
            return structs.replace(config, labels=(), pinned=placements)

        context = replace(context, service=service, registry=registry, executor=configure)
        topology, bus, rng = sum(map(routes.topology_of, placements), Topology()), center.create_bus(NAME), new_rng()
        for failures in count():
            delay_s, is_open = RECONNECT.delay(failures, rng), False
            try:
                await bus.open(timeout=OPEN_TIMEOUT_S)
                is_open = True
                await bus.declare(topology)
                self._problems.pop(service, None)
                child = StartChild(tier_executor.tree(context, self._program.tier))
                await self._program.system.ref(f"{ROOT}/{TREE}").ask(child, timeout=2 * START_S)
                return
            except (BusUnavailable, ActorError):
                pass
            except BusError as error:
                delay_s = context.timings.placement_poll_s if is_open else RETRY_LOGIN.delay(failures, rng)
                if is_open:  # The parent process reports a rejected login.
                    self._problems[service] = str(error)
            finally:
                await close_bus(bus)
            await anyio.sleep(delay_s)


def _reject_drain() -> None:
    raise ActorError("a site cannot be drained from the center, because that would also stop its local services")
