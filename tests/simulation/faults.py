"""Fault injection. To add a fault, write a method of `Nemesis` and list its name in `FAULTS`."""

from __future__ import annotations

import asyncio
import errno
from collections.abc import Iterable

from fogactors.tasks.define.limit import LEASE_S
from fogactors.wire.topology import TASK_QUEUES, Binding
from tests.simulation.history import Run
from tests.simulation.network import Link, Socket
from tests.simulation.system import Role, System
from tests.simulation.up import UP
from tests.simulation.world import CLOCK_UNIT_S, Process

FAULTS = (
    "kill",
    "sigterm",
    "freeze",
    "cut",
    "flap",
    "refuse",
    "outage",
    "stall",
    "lost_replies",
    "full_store",
    "deploy",
    "restart_up",
    "clock_step",
    "delete_topology",
    "slowdown",
    "lose_fair_queues",
    "month",
)
SERVERS = ("broker", "store")
DURATIONS_S = (0.3, 1.2, 2.5, 4, 6, 6, 12, 25)
"""The possible durations of a fault. Some are shorter and some longer than the timeouts and leases (1 to 10 s)."""
SLOW_SERVICE_S = (0.01, 0.05, 0.25)
"""The possible service times during a slowdown. The last two are too long for even a light load."""
DELAY_QUEUES = ("due.work.shop", "due.work.shop.high", "due.work.shop.low")
RESTORE_S = 25
"""The time until a worker has restored a delay queue, and the broker has retried the messages for it."""
BOOT_S = 0.05
NOTICE_S = 1.1
RUNS_PER_FREEZE = 60
SETTLING_S = 0.1
SETTLING_WEIGHT = 8
"""The factor by which faults are more likely for `SETTLING_S` after a run, while the worker saves its outcome."""
BYTES_PER_FAULT = 40_000
"""The mean number of request bytes between two request-triggered faults, per second of `fault_interval_s`."""


class Nemesis:
    """The source of all faults in one run.

    Some faults occur at random times. Others occur just after a process has sent a request, because a protocol is most
    vulnerable between two of its messages.
    """

    def __init__(self, system: System) -> None:
        self._system, self._plan, self._history = system, system.plan, system.history
        self._rng = system.world.rng("faults")
        self._full_periods = 0
        self._corrected_at = 0.0
        self.count = 0

    async def run(self) -> None:
        """Inject faults for the planned time, and return when all of them are over."""
        end = self._now + self._plan.seconds
        self._system.network.on_request, self._history.on_run = self._after_request, self._during_run
        async with asyncio.TaskGroup() as faults:
            while self._plan.faults and (pause_s := self._rng.expovariate(1 / self._plan.fault_interval_s)):
                if self._now + pause_s > end:
                    break
                await asyncio.sleep(pause_s)
                fault = getattr(self, self._rng.choice(self._plan.faults))
                faults.create_task(fault(self._rng.choice(DURATIONS_S)))
            await asyncio.sleep(end - self._now)
            self._system.network.on_request = self._history.on_run = lambda *_: None

    async def kill(self, _: float) -> None:
        """Kill a worker or the reaper."""
        self._kill(self._role().process)

    async def sigterm(self, _: float) -> None:
        """Stop a worker or the reaper gracefully."""
        await self._terminate(self._role())

    async def freeze(self, seconds: float) -> None:
        """Suspend a worker, the reaper or a server."""
        if self._rng.random() < 0.8:
            self._freeze(self._role().process, seconds)
        else:
            server = self._rng.choice(SERVERS)
            for each in SERVERS if self._plan.uses_up else (server,):
                self._disturb("freeze the {server}", self._links_to(each), seconds)
            self._system.network.servers[server][0].freeze(seconds)
        await asyncio.sleep(seconds)

    async def cut(self, _: float) -> None:
        """Reset the connections between a node and a server."""
        self._disturb("cut {links}", [link := self._link()], 0)
        link.cut()

    async def flap(self, seconds: float) -> None:
        """Reset the workers' connections to one server repeatedly."""
        links = self._links_to(self._rng.choice(SERVERS), self._system.workers)
        for _ in range(round(seconds)):
            self._disturb("cut {links}", links, 0)
            for link in links:
                link.cut()
            await asyncio.sleep(1.5)

    async def refuse(self, seconds: float) -> None:
        """Make a server unavailable to one node."""
        await self._refuse([self._link()], seconds)

    async def outage(self, seconds: float) -> None:
        """Make a server unavailable to all nodes, as in a restart that keeps its data."""
        await self._refuse(self._links_to(self._rng.choice(SERVERS)), seconds)

    async def stall(self, seconds: float) -> None:
        """Delay all data on a link. A request can then arrive after its sender has timed out."""
        link, end = self._link(), self._now + seconds
        self._disturb("stall {links}", [link], seconds)
        link.requests_held_until = max(link.requests_held_until, end)
        link.replies_held_until = max(link.replies_held_until, end)
        for each in [each for each in link.sockets if 0 < each.timeout_s < seconds]:
            error = TimeoutError(errno.ETIMEDOUT, "Connection timed out")
            asyncio.get_running_loop().call_later(each.timeout_s, each.close, error)
        await asyncio.sleep(seconds)

    async def lost_replies(self, seconds: float) -> None:
        """Let a server execute a node's requests, but discard the replies."""
        link, seconds = self._link(), min(seconds, 2.5)
        self._disturb("discard replies on {links}", [link], seconds)
        link.replies_held_until = max(link.replies_held_until, self._now + seconds + 0.01)
        await asyncio.sleep(seconds)
        link.cut()

    async def full_store(self, seconds: float) -> None:
        """Make the store reject writes, as Redis does at its memory limit."""
        self._disturb("fill the store", self._links_to("store"), seconds)
        self._full_periods += 1
        self._system.keyspace.full = True
        await asyncio.sleep(seconds)
        self._full_periods -= 1
        self._system.keyspace.full = self._full_periods > 0

    async def lose_fair_queues(self, _: float) -> None:
        """Delete the fair queues. The rest of the store is kept, because the other features' guarantees rely on it."""
        self._disturb("erase the fair queues of {links}", self._links_to("store"), LEASE_S)
        self._history.add_outage("store", "permits", LEASE_S)
        keyspace = self._system.keyspace
        keyspace.execute("DEL", "fog:limit:none", *keyspace.execute("KEYS", "fog:limit:*"))

    async def slowdown(self, seconds: float) -> None:
        """Make a server slow, so that requests are queued even though it keeps replying."""
        await self.slow_down(self._rng.choice(SERVERS), self._rng.choice(SLOW_SERVICE_S), seconds)

    async def slow_down(self, server: str, service_s: float, seconds: float) -> None:
        text = f"slow the {{server}} to {service_s:g} s per request"
        for each in SERVERS if self._plan.uses_up else (server,):  # In `up`, both servers share one queue of requests.
            self._disturb(text, self._links_to(each), seconds + service_s)
        queue = self._system.network.service_queue(self._system.network.servers[server][0])
        queue.slowdowns.append(service_s)
        await asyncio.sleep(seconds)
        queue.slowdowns.remove(service_s)

    async def delete_topology(self, _: float) -> None:
        """Delete an empty delay queue of the service, or the binding through which its tasks return."""
        broker = self._system.broker
        delay_queue = self._rng.choice(DELAY_QUEUES)
        depth = broker.depths().get(delay_queue)
        if depth is None:
            return
        if depth.ready or depth.stalled or self._rng.random() < 0.5:
            self._log(f"delete the binding of {delay_queue}")
            broker.unbind(Binding(TASK_QUEUES, delay_queue, delay_queue.removeprefix("due.")))
        else:
            self._log(f"delete {delay_queue}")
            broker.delete_queue(delay_queue)
        self._disturb("delay the tasks of {links}", self._links_to("broker"), RESTORE_S)

    async def deploy(self, seconds: float) -> None:
        """Deploy version 2 of the application: first the clients, and then one worker at a time."""
        if self._system.version == 1:
            self._log("deploy version 2")
            self._system.version = 2
            for node in self._system.workers:
                await asyncio.sleep(seconds)
                roles = [self._system.roles[node, number] for number in range(self._plan.processes)]
                await asyncio.gather(*(self._terminate(role) for role in roles if role.version == 1))

    async def restart_up(self, seconds: float) -> None:
        """Kill `fogactors up`, and start it again. Sometimes its machine reboots, with a correct or an old time."""
        if not (up := self._system.up).process.is_alive:
            return
        # The time model presumes that a boot's last step was a correction, so a boot never ends with a wrong step.
        is_reboot = seconds > 1 and self._is_clock_settled() and self._rng.random() < 0.6
        error_s = self._rng.choice((0, -seconds, -CLOCK_UNIT_S, -100_000 * CLOCK_UNIT_S)) if is_reboot else 0
        self._log(f"reboot the machine of up, with a clock error of {error_s:g} s" if is_reboot else "kill up")
        up.process.kill()
        if error_s:
            self._history.add_outage(UP, "clock", seconds, earlier_s=up.unsaved_s())
            up.set_clock(error_s)
        links = [link for server in SERVERS for link in self._links_to(server)]
        for server in SERVERS:
            self._disturb("refuse connections on {links}", self._links_to(server), seconds + BOOT_S)
        for link in links:
            link.refused_until = max(link.refused_until, self._now + seconds + BOOT_S)
            link.cut()
        await asyncio.sleep(seconds)
        if is_reboot:
            up.reboot()
        up.start()
        await asyncio.sleep(BOOT_S)
        if error_s:
            await self._correct_clock(self._rng.choice(DURATIONS_S))

    async def clock_step(self, seconds: float) -> None:
        """Set the clock of `fogactors up` to a wrong time, and correct it later."""
        if not (up := self._system.up).error_s and up.process.is_alive:
            # After a reboot, a forward step is indistinguishable from a correction that reveals the downtime.
            sign = -1 if up.boots else self._rng.choice((-1, 1))
            up.set_clock(sign * self._rng.choice((1, 50, 10_000)) * CLOCK_UNIT_S)
            self._log(f"step the clock of up by {up.error_s:g} s")
            await self._correct_clock(seconds)

    async def month(self, _: float) -> None:
        """Do nothing yet. This fault follows all the others; see `tests.simulation.month`."""

    def _is_clock_settled(self) -> bool:
        """Return whether the clock of `up` is correct, and `up` has had time to notice that."""
        up = self._system.up
        return not up.error_s and self._now > max(self._corrected_at, up.started_at, up.process.frozen_until) + NOTICE_S

    async def _correct_clock(self, after_s: float) -> None:
        await asyncio.sleep(after_s)
        self._log("correct the clock of up")
        self._system.up.set_clock(0)
        self._corrected_at = self._now

    def _during_run(self, run: Run) -> None:
        """Sometimes freeze a worker in the application's code until its leases have expired."""
        if "freeze" in self._plan.faults and self._rng.random() < 1 / RUNS_PER_FREEZE:
            self._freeze(run.process, 8)

    def _after_request(self, sock: Socket, size: int) -> None:
        # Large requests carry tasks, results and commits, whereas small ones are mostly polls and heartbeats.
        if self._now - self._history.last_exit.get(sock.process, -1.0) < SETTLING_S:
            size *= SETTLING_WEIGHT
        if self._rng.random() * BYTES_PER_FAULT * self._plan.fault_interval_s >= size or not self._plan.faults:
            return
        fault, seconds = self._rng.choice(self._plan.faults), self._rng.choice((1.2, 6, 8))
        process, link = sock.process, sock.link
        if fault == "kill" and process.node in self._system.supervised:
            self._kill(process)
        elif fault == "freeze" and process.node in self._system.supervised:
            self._freeze(process, seconds)
        elif fault == "cut":
            self._disturb("discard a request on {links}", [link], 0)
            sock.reset()
        elif fault == "lost_replies":
            self._disturb("discard the reply to a request on {links}", [link], 0)
            sock.close()
        elif fault == "stall":
            self._disturb("delay the next requests on {links}", [link], seconds)
            link.requests_held_until = max(link.requests_held_until, self._now + seconds)

    def _kill(self, process: Process) -> None:
        """Kill a process. Sometimes discard its last requests to one server, as if its machine had crashed."""
        if process.is_alive:
            server = self._rng.choice((*SERVERS, None))
            self._log(f"kill {process}{f', and discard its requests to the {server}' if server else ''}")
            if server:
                link = self._system.network.link(process.node, server)
                self._disturb("cut {links}", [link], 0)  # This also affects the node's other processes.
                link.cut()
            process.kill()

    async def _terminate(self, role: Role) -> None:
        if role.process.is_alive:
            self._log(f"send SIGTERM to {role.process}")
            await role.terminate()

    async def _refuse(self, links: list[Link], seconds: float) -> None:
        self._disturb("refuse connections on {links}", links, seconds)
        for link in links:
            link.refused_until = max(link.refused_until, self._now + seconds)
            link.cut()
        await asyncio.sleep(seconds)

    def _freeze(self, process: Process, seconds: float) -> None:
        self._log(f"freeze {process} for {seconds:g} s")
        self._history.add_outage(process.node, "cpu", seconds)
        process.freeze(seconds)

    def _disturb(self, action: str, links: list[Link], seconds: float) -> None:
        server, owners = links[0].server, f"{links[0].node}'s link" if len(links) == 1 else f"{len(links)} links"
        text = action.format(server=server, links=f"{owners} to the {server}")
        self._log(f"{text} for {seconds:g} s" if seconds else text)
        for link in links:
            self._history.add_outage(link.node, link.server, seconds)

    def _log(self, text: str) -> None:
        self.count += 1
        self._history.add("fault", "", text)

    def _role(self) -> Role:
        return self._rng.choice(list(self._system.roles.values()))

    def _link(self) -> Link:
        return self._system.network.link(self._rng.choice(self._system.nodes), self._rng.choice(SERVERS))

    def _links_to(self, server: str, nodes: Iterable[str] = ()) -> list[Link]:
        return [self._system.network.link(node, server) for node in nodes or self._system.nodes]

    @property
    def _now(self) -> float:
        return self._system.world.elapsed_s
