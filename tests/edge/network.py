"""An edge site and a center in one process, connected through a TCP proxy. Both use the embedded broker and store."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any
from uuid import uuid4

from fogactors import Service
from fogactors.bus.embedded import MemoryBroker
from fogactors.bus.embedded.registry import embedded_broker
from fogactors.config.settings import Settings
from fogactors.config.tables import BusSettings, NodeSettings, StoreSettings, UplinkSettings
from fogactors.core import Events
from fogactors.core.scopes import background
from fogactors.edge.commands import CentralTasks
from fogactors.edge.site import Site, SiteWorkers
from fogactors.journal import Journal
from fogactors.runtime.connect import routes_of
from fogactors.runtime.program import Program
from fogactors.service.worker import serve
from fogactors.store.embedded.registry import embedded_store
from fogactors.store.embedded.server import serve as listen
from fogactors.testing import EventRecorder
from fogactors.wire.codec import decode
from fogactors.wire.messages import TaskMessage, UplinkReport
from tests.support.polling import eventually
from tests.support.proxy import TcpProxy

PASSWORD = uuid4().hex


def url_of(port: int, password: str = PASSWORD) -> str:
    return f"amqp://up:{password}@127.0.0.1:{port}"


@asynccontextmanager
async def _up(name: str, journal: Journal | None = None, **tables: Any) -> AsyncIterator[tuple[Program, int]]:
    url = f"memory://{uuid4().hex}"
    settings = Settings(node=NodeSettings(name=name), bus=BusSettings(url=url), store=StoreSettings(url=url), **tables)
    async with (
        Program.start(settings, ("dlq-reaper",), events=Events(), journal=journal, is_shared=True) as program,
        listen(embedded_broker(url), embedded_store(url), password=PASSWORD) as (_, port),
    ):
        yield program, port


@dataclass
class Network:
    """A center with the service `hub`, and a site named `north` with the service `cams`.

    While the site runs, `hub` is connected to the site, and `cams` is connected to the center.
    """

    folder: Path
    center: Program
    proxy: TcpProxy
    ran: list[Any] = field(default_factory=list)

    def __post_init__(self) -> None:
        url = url_of(self.proxy.target[1])
        self.hub, self.cams = Service("hub"), Service("cams", url=url, store=url)

        async def echo(value: Any) -> Any:
            self.ran.append(value)
            return value

        self.echo, self.look = self.hub.task(name="echo")(echo), self.cams.task(name="look")(echo)
        self.broker.declare(routes_of(self.center.settings, "hub").topology)

    @classmethod
    @asynccontextmanager
    async def open(cls, folder: Path, *, online: bool = True) -> AsyncIterator[Network]:
        async with _up("center") as (center, port), TcpProxy.to("127.0.0.1", port) as proxy:
            proxy.refusing = not online
            yield cls(folder, center, proxy)

    @asynccontextmanager
    async def running_site(self, password: str = PASSWORD, **uplink: Any) -> AsyncIterator[Site]:
        settings = UplinkSettings(url=url_of(self.proxy.port, password), **uplink)
        async with (
            Journal.open(self.folder, sync="normal") as journal,
            _up("north", journal, uplink=settings) as (program, port),
        ):
            self.recorder = EventRecorder(program.system.events)
            self.hub.url = self.hub.store = url_of(port)
            problems: dict[str, str] = {}
            async with (
                Site.start(program, journal, SiteWorkers(("cams",), problems=lambda: problems)) as self.site,
                CentralTasks.start(program, ["cams"], problems) as central,
                background(partial(central.serve, "cams", self.cams.registry)),
                self.hub,
            ):
                if not self.proxy.refusing and password == PASSWORD:
                    await self.connect()
                yield self.site

    def worker(self) -> Any:
        """Run the worker of `hub` at the center."""
        return serve(self.hub, self.center, None)

    @property
    def broker(self) -> MemoryBroker:
        return embedded_broker(self.center.settings.bus.url)

    @property
    def report(self) -> UplinkReport:
        return self.site.program.context.uplink.report or UplinkReport()

    def queued(self, queue: str = "work.hub") -> list[TaskMessage]:
        """Return the tasks in one of the center's queues."""
        return [decode(each.body, TaskMessage) for name, _, each in self.broker.undelivered() if name == queue]

    async def connect(self) -> None:
        self.proxy.refusing = False
        self.proxy.resume()
        await eventually(lambda: self.site.center.bus.is_open, "the uplink")

    async def disconnect(self) -> None:
        self.proxy.refusing = True
        self.proxy.cut()
        await eventually(lambda: not self.site.center.bus.is_open, "the outage")

    async def drain(self) -> None:
        await self.connect()
        await eventually(lambda: self.site.backlog.report().messages == 0, "an empty backlog")
