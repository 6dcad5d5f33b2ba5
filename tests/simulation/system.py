"""The system under test: the servers, and the processes that an orchestrator keeps running."""

from __future__ import annotations

import asyncio
import traceback
from collections.abc import Collection
from contextlib import AbstractAsyncContextManager, nullcontext
from functools import cache, partial
from pathlib import Path
from tempfile import TemporaryDirectory
from types import SimpleNamespace

import anyio

from fogactors.bus.backlogs import QueueBacklog
from fogactors.bus.connect import sharing_connections
from fogactors.core import ActorExited, ChildStuck, Events, RestartFailed, SubscriberFailed
from fogactors.core.scopes import background
from fogactors.embedded.accounts import no_account
from fogactors.embedded.broker import MemoryBroker
from fogactors.embedded.broker.server.connection import ServerConnection
from fogactors.embedded.store.keyspace import Keyspace
from fogactors.embedded.store.server import StoreServerProtocol
from fogactors.errors import FogError, StartFailed, leaves
from fogactors.features.limits.store import CLAIMS
from fogactors.features.limits.store import TASKS as LIMITED_TASKS
from fogactors.logs.events import Log
from fogactors.payloads.cache import Cache
from fogactors.payloads.index import OUTBOXES, STATE
from fogactors.payloads.served import FOLDER
from fogactors.runtime.boot import retry_start
from fogactors.runtime.config.settings import Settings, load
from fogactors.runtime.config.token import encode_token
from fogactors.runtime.config.topology import topology_of
from fogactors.runtime.connect import connect
from fogactors.runtime.program import Program, Workload
from fogactors.service.connection import hosting
from fogactors.service.worker import serve, workload_of
from fogactors.store.pending import FOREVER_S
from fogactors.store.results import CANCELLED, result_key
from fogactors.store.sites import DEFAULT_MAX_RATE, Enrollment
from fogactors.tasks.run.devices import Unit
from fogactors.wire.sites import site_login, site_topology
from tests.simulation.app import SITE, build
from tests.simulation.database import InlineOutbox
from tests.simulation.history import History
from tests.simulation.invariants import Guarantee
from tests.simulation.network import Network
from tests.simulation.plan import Plan
from tests.simulation.up import Up, open_journal
from tests.simulation.world import Process, World
lazy from fogactors.edge.gateway import start_gateway
lazy from fogactors.edge.offload.client import open_delivery
lazy from fogactors.edge.site import Site

PASSWORD = "simulated"  # noqa: S105
CLIENTS = ("client1", "client2")
REAPER = "reaper"
REAPERS = (REAPER, "reaper2")
"""The nodes that run a reaper. The second one runs only if there is a site, as a standby gateway."""
OFFLOAD_WORKER = "offload"
"""The central node that runs the site's service."""
LOW_RATE = 1
"""The site's quota in every second run, in messages per second. It must delay messages without losing any."""
STOP_S = 60.0
"""The time limit for a process to exit after SIGTERM: the sum of the drain timeouts for tasks, events and actors."""


class SharedUnit(Unit):
    """A device whose locks are released when their process dies."""

    def __init__(self, views: dict[Process, Unit]) -> None:
        super().__init__()
        self._views = views

    def _lock(self, slices: range) -> bool:
        held = (other for process, view in self._views.items() if process.is_alive for other in view.held)
        return all(slices.stop <= other.start or other.stop <= slices.start for other in held)


class System:
    """The servers and the nodes of one run.

    Attributes:
        version: The version of the application that a new worker runs.
        stopped: The nodes whose processes are not restarted.
        roles: The current processes that run a worker, a reaper or the edge site, by node and process number.
        up: The machine that runs the servers, if the plan uses `fogactors up`.
        worker_exits, site_exits: The times at which a worker, or the edge site, has exited.
        site_backlog: A function that returns the size of the site's backlog and of its unfinished tasks.
    """

    broker: MemoryBroker
    keyspace: Keyspace

    def __init__(self, plan: Plan) -> None:
        self.plan = plan
        self.world = World(plan.seed)
        self.history = History(self.world)
        self.network = Network(self.world, plan.latency_s)
        self.workers = tuple(f"worker{number}" for number in range(1, plan.workers + 1))
        self.has_site = "sites" in plan.features
        self.supervised = (*self.workers, *((*REAPERS, SITE, OFFLOAD_WORKER) if self.has_site else (REAPER,)))
        self.nodes = (*self.supervised, *CLIENTS)
        self.site_exits: list[float] = []
        self.site_backlog = lambda: 0
        self.version = 1
        self.stopped: set[str] = set()
        self.roles: dict[tuple[str, int], Role] = {}
        self.worker_exits: list[float] = []
        self.up = Up(self, self._serve) if plan.uses_up else None
        self.caches = TemporaryDirectory(prefix="fogactors-simulation-")
        self._devices: dict[tuple[str, str], dict[Process, Unit]] = {}
        self._open_cache = cache(lambda process: Cache(Path(self.caches.name, process.node)))
        self._rng = self.world.rng("system")
        self._skews = {node: self._rng.uniform(-plan.skew_s, plan.skew_s) for node in self.nodes}

    def spawn(self, node: str) -> Process:
        """Start a process that has no tasks yet."""
        process = Process(self.world, node, self._skews.get(node, 0.0))
        process.set_exception_handler(lambda _, context: self.report(context.get("exception") or context["message"]))
        self.network.attach(process)
        return process

    def settings(self, process: Process) -> Settings:
        # Some caches are keyed by URL. With a separate user name, each simulated process gets separate entries.
        login = f"{process.node}-{process.pid}:{PASSWORD}"
        concurrency = self.plan.concurrency // self._count_processes(process.node)
        env = {
            "FOGACTORS_BUS__URL": f"amqp://{login}@broker/%2F",
            "FOGACTORS_STORE__URL": f"amqp://{login}@store",
            "FOGACTORS_NODE__NAME": process.node,
            "FOGACTORS_NODE__CPU": "2",
            "FOGACTORS_NODE__MEMORY_MB": "8192",
            "FOGACTORS_EXECUTOR__CONCURRENCY": str(concurrency),
            "FOGACTORS_PROBE__PORT": "0",
        }
        if process.node in self.workers[:2]:  # A third worker has no devices.
            env["FOGACTORS_NODE__PROVIDES"] = "gpu=0,1"
        if process.node == SITE:
            env |= dict.fromkeys(("FOGACTORS_BUS__URL", "FOGACTORS_STORE__URL"), f"memory://{SITE}-{process.pid}")
            env["FOGACTORS_UPLINK__TOKEN"] = encode_token(f"amqp://{site_login(SITE)}:{PASSWORD}@broker/%2F")
            env |= {"FOGACTORS_UPLINK__EVENTS": "#.reported", "FOGACTORS_EXECUTOR__CONCURRENCY": "16"}
        return load(None, env, default_ok=True)

    def _count_processes(self, node: str) -> int:
        return self.plan.processes if node in self.workers else 1

    async def enroll_site(self) -> None:
        """Enroll the edge site. Run this in a client's process."""
        async with connect(self.settings(self.world.current), "enroll") as clients:
            await (await clients.open_bus()).declare(site_topology(SITE))
            grants = {"runs": ("cams",), "submits": ("shop", "cams"), "publishes": ("site.#",)}
            max_rate = LOW_RATE if self.plan.seed % 2 else DEFAULT_MAX_RATE
            await clients.store.sites.write(Enrollment(name=SITE, key="simulated", max_rate=max_rate, **grants))

    def local_cache(self, *_: object) -> Cache:
        """Return the payload cache of the current process. Each node has a separate directory."""
        return self._open_cache(self.world.current)

    def device(self, _kind: str, name: str) -> Unit:
        """Return the current process's view of one of its node's devices."""
        process = self.world.current
        views = self._devices.setdefault((process.node, name), {})
        return views.setdefault(process, SharedUnit(views))

    def stored_payloads(self) -> list[str]:
        """Return the keys and the files that hold payloads or describe them."""
        keys = [key.decode() for key in self.keyspace.execute("KEYS", "fog:payload:*")]
        keys = [key for key in keys if key not in (STATE, OUTBOXES)]
        return keys + ([each.name for each in Path(self.up.directory.name, FOLDER).iterdir()] if self.up else [])

    def pending_data(self) -> list[str]:
        """Return the cancellations and the keys that wait for a task."""
        cancellations = self.keyspace.execute("ZRANGE", CANCELLED, 0, -1)
        keys = [key for key in self.keyspace.execute("KEYS", "fog:*") if key != CANCELLED.encode()]
        waiting = [key for key in keys if self.keyspace.execute("PTTL", key) > FOREVER_S * 500]
        return [each.decode() for each in (*cancellations, *waiting)]

    def application(self, version: int, **urls: str) -> SimpleNamespace:
        features = {*self.plan.features, *(("month", "outbox") if "month" in self.plan.faults else ())}
        app = build(self.history, features, version, **urls)
        if "outbox" in features:
            app.outbox = InlineOutbox(app.service, Path(self.caches.name, "shop.db"))
        return app

    def report(self, error: BaseException | str) -> None:
        """Record an error that can only be caused by a bug in fogactors."""
        text = error if isinstance(error, str) else "".join(traceback.format_exception(error)).rstrip()
        self.history.require(False, Guarantee.NO_INTERNAL_ERROR, "", text)

    def has_limited_task(self, task_id: str) -> bool:
        """Return whether a task is in a fair queue."""
        return bool(self.keyspace.execute("HEXISTS", LIMITED_TASKS, task_id))

    def claimed_tasks(self) -> set[str]:
        """Return the IDs of the limited tasks that have a permit."""
        return {permit.decode().rpartition(" ")[2] for permit in self.keyspace.execute("ZRANGE", CLAIMS, 0, -1)}

    def has_result(self, task_id: str) -> bool:
        return bool(self.keyspace.execute("EXISTS", result_key(task_id)))

    def actor_backlog(self) -> dict[str, int]:
        """Count the actors that have messages, and the timers."""
        mailboxes, timers = self.keyspace.transact(
            [[b"KEYS", b"fog:actor:box:*"], [b"ZCARD", b"fog:actor:timers:shop"]]
        )
        return {"mailboxes": len(mailboxes), "timers": timers}

    async def run(self) -> None:
        """Start the servers, and restart every worker and reaper that exits. Run until cancelled."""
        if self.up:
            self.up.start()
        else:
            (process := self.spawn("broker")).start(self._run_broker(process))
            self._serve(self.spawn("store"), keyspace=Keyspace())
        async with asyncio.TaskGroup() as tasks:
            for node in self.supervised:
                for number in range(self._count_processes(node)):
                    tasks.create_task(self._keep_running(node, number))

    async def _keep_running(self, node: str, number: int) -> None:
        while True:
            role = self.roles[node, number] = Role(self, node)
            await role.wait()
            if node not in REAPERS:
                (self.site_exits if node == SITE else self.worker_exits).append(self.world.elapsed_s)
            await asyncio.sleep(self._rng.uniform(0.1, 6))
            while node in self.stopped:  # noqa: ASYNC110
                await asyncio.sleep(1)

    async def stop(self, nodes: Collection[str]) -> None:
        """Stop the processes on some nodes, until they are removed from `stopped`."""
        self.stopped.update(nodes)
        await asyncio.gather(*(role.terminate() for role in self.roles.values() if role.process.node in nodes))

    async def read_backlogs(self) -> dict[str, QueueBacklog]:
        """Stand in for the management API."""
        depths = self.broker.depths().values()
        return {each.name: QueueBacklog(each.ready, each.unsettled, each.stalled) for each in depths}

    async def _run_broker(self, process: Process) -> None:
        async with MemoryBroker().running() as broker:
            broker.declare(topology_of(self.settings(process)))
            self._serve(process, broker=broker)
            await anyio.sleep_forever()

    def _serve(self, process: Process, *, broker: MemoryBroker | None = None, keyspace: Keyspace | None = None) -> None:
        """Make a process accept the connections to the given servers."""
        if broker is not None:
            self.broker = broker
            self.network.servers["broker"] = process, partial(ServerConnection, broker, PASSWORD, set(), lambda: None)
        if keyspace is not None:
            keyspace.full, self.keyspace = hasattr(self, "keyspace") and self.keyspace.full, keyspace
            accept = partial(StoreServerProtocol, keyspace, PASSWORD, no_account, set(), lambda: None)
            self.network.servers["store"] = process, accept


class Role:
    """A process that runs `fogactors worker`, `run dlq-reaper` or `up --join`, without heartbeats and probes."""

    def __init__(self, system: System, node: str) -> None:
        self.process, self.version = system.spawn(node), system.version
        self.is_ready = False
        self._system = system
        self._stop, self._exited = anyio.Event(), asyncio.Event()
        observer = asyncio.get_running_loop()
        self.process.on_exit.append(lambda: observer.schedule(observer.time(), self._exited.set, context=None))
        self.process.start(self._main())

    async def wait(self) -> None:
        """Wait until the process has exited."""
        await self._exited.wait()

    async def terminate(self) -> None:
        """Send SIGTERM, and wait until the process has exited."""
        process, history = self.process, self._system.history
        sent = process.time()
        process.schedule(sent, self._stop.set, context=None)
        while process.is_alive and (rest_s := max(sent, process.frozen_until) + STOP_S - process.time()) > 0:
            with anyio.move_on_after(rest_s):
                await self.wait()
        history.require(not process.is_alive, Guarantee.DRAINS, "", f"{process} ignored SIGTERM for {STOP_S:g} s")
        process.kill()

    async def _main(self) -> None:
        history = self._system.history
        history.add("process", "", "started" if self.process.node in REAPERS else f"started version {self.version}")
        try:
            await self._serve()
        except BaseException as error:
            # An outage can make the startup fail. The orchestrator then starts another process.
            if self.is_ready or not _is_expected(error):
                self._system.report(error)
        if self.process.is_alive:
            history.add("process", "", "exited")
            self.process.kill()

    async def _serve(self) -> None:
        system, node = self._system, self.process.node
        settings, events = system.settings(self.process), Events()
        app = None if node in REAPERS else system.application(self.version)
        service = app and (app.cams if node == OFFLOAD_WORKER else app.service)
        Log().attach(events)
        events.subscribe(self._check, lambda kind: kind in (ActorExited, RestartFailed, ChildStuck, SubscriberFailed))
        if node == SITE:
            return await self._serve_site(settings, events)

        parts, work = ("dlq-reaper", self._gateway), Workload()
        if service:
            parts, work = ("tier-executor", partial(serve, service)), workload_of(service)
        start = partial(Program.start, settings, parts, work, events=events, stop=self._stop)
        with sharing_connections(settings.bus.url, node, settings.timings):
            async with hosting(settings, [service], None), retry_start(start, settings.bus.boot_wait_s):
                self.is_ready = True
                return await self._stop.wait()

    def _gateway(self, program: Program) -> AbstractAsyncContextManager[None]:
        return background(partial(start_gateway, program)) if self._system.has_site else nullcontext()

    async def _serve_site(self, settings: Settings, events: Events) -> None:
        system, cams = self._system, self._system.application(self.version).cams
        (directory := Path(system.caches.name, "site-data")).mkdir(exist_ok=True)
        journal = open_journal(str(directory))
        async with (
            Program.start(settings, ("dlq-reaper",), events=events, journal=journal, is_shared=True) as program,
            open_delivery(program.settings) as deliver,
            Site.start(program, journal, ["cams"], deliver) as site,
            hosting(settings, [cams], None),
            serve(cams, program),
        ):
            local = site.backlog.broker.queues["work.cams"]
            system.site_backlog = lambda: site.backlog.size + local.size + len(site.offloader._handovers)
            self.is_ready = True
            await self._stop.wait()
        await journal.saved()

    def _check(self, event: ActorExited | RestartFailed | ChildStuck | SubscriberFailed) -> None:
        """Report the failure of an actor, unless a fault explains it."""
        history, process = self._system.history, self.process
        if isinstance(event, ChildStuck):
            # A freeze can use up the time that an actor has to stop. A real process then exits with code 5.
            was_frozen = history.outages(process.node, ["cpu"], event.at - event.waited_s, event.at)
            history.require(was_frozen, Guarantee.DRAINS, "", f"{event.path} did not stop within {event.waited_s:g} s")
            history.add("process", "", "exited, because an actor is stuck")
            process.kill()
            return
        error = event.exit.error if isinstance(event, ActorExited) else event.error
        if error is not None and not _is_expected(error):
            self._system.report(error)


def _is_expected(error: BaseException) -> bool:
    """Return whether an error and its cause come from fogactors's error handling, rather than from a bug."""
    causes = [each.__cause__ for each in leaves(error) if isinstance(each, StartFailed) and each.__cause__]
    return all(isinstance(each, FogError) for each in leaves(error)) and all(map(_is_expected, causes))
