"""A state machine model of three RabbitMQ nodes and their sentinels.

The sentinels call the real `plan()` with views built the same way as in `NodeSentinel._view`. Observing and acting
are separate steps, so any event can occur between them. One queue and one message represent all queues and messages.

The model makes these assumptions about RabbitMQ:

- A joining node that finds no peer starts as a standalone cluster. This happens after 30 attempts (98 s), or
  immediately if both nodes are single-node clusters and the peer's Erlang VM started more recently. Observed on 4.3.
- With Mnesia (`pauses`), a node without a majority pauses and stops responding to `cluster_status`. Observed on 4.0.
- Members cannot be added or removed without a majority. Not tested.
- A replica that is listed as a member of its queue but has no log starts empty. Based on RabbitMQ's source; not tested.

The model has no clock: a lease can expire whenever it is not being renewed, and a replica can lag indefinitely.
"""

from __future__ import annotations

from collections.abc import Iterator
from functools import cache
from typing import Any, Final, NamedTuple

from msgspec.structs import replace

from fogactors.roles.cluster.plan import (
    REBUILD_AFTER,
    Action,
    Block,
    BootFailure,
    Peer,
    Replicas,
    ReplicaSet,
    StoreView,
    View,
    boot_problem,
    majority,
    plan,
)

__all__ = ["BLANK", "FAULTS", "Cluster", "Metadata", "Node", "Queue", "State", "Volume"]

NODES: Final = (0, 1, 2)
NAMES: Final = ("a", "b", "c")
SETS: Final = tuple(frozenset(NAMES[i] for i in NODES if mask >> i & 1) for mask in range(8))
"""The node names for each bitmask. The state represents every set of nodes as a bitmask."""
MAJORITY: Final = tuple(majority(mask.bit_count()) for mask in range(8))
DESTRUCTIVE: Final = ("Bootstrap", "Join", "ForgetThenJoin", "Rebuild", "WipeThenJoin")
FAULTS: Final = (
    "crash",
    "damage",
    "wipe",
    "move",
    "move with Redis",
    "cut",
    "cut from peers",
    "power",
    "redis",
    "stall",
)


class Metadata(NamedTuple):
    """A node's copy of the metadata store.

    `users` is true if clients can log in. `incarnations` holds the incarnation number of each member's data.
    """

    cluster: int
    members: int
    version: int
    users: bool
    incarnations: tuple[int, int, int]


class Queue(NamedTuple):
    """A replica of the queue. `holds` is true if the replica has the message."""

    replicas: int
    version: int
    holds: bool


class Volume(NamedTuple):
    """The contents of a node's disk. `joining` is the target node of an unfinished join, or -1 if there is none.

    A node cannot boot from a `damaged` volume. The message on such a volume still counts as a copy that must be kept,
    because an operator may be able to extract it.
    """

    joining: int = -1
    growing: bool = False
    incarnation: int = 0
    metadata: Metadata | None = None
    queue: Queue | None = None
    damaged: bool = False


BLANK: Final = Volume()


class Node(NamedTuple):
    """A broker node and its sentinel.

    Attributes:
        alive: Whether the container is running.
        server: The broker's state: 0 for stopped, 1 for booting and 2 for up.
        joins: The node that the broker is trying to join.
        planned: The action and peer that the sentinel has chosen.
        left: The volume that the node left on its previous host.
    """

    alive: bool = True
    server: int = 0
    joins: int = -1
    has_started: bool = False
    failed: bool = False
    planned: tuple[str, int] | None = None
    volume: Volume = BLANK
    left: Volume | None = None


class State(NamedTuple):
    """The state of the cluster. `master`, `says` and `incarnations` are the values stored in Redis.

    Attributes:
        cut: The index of the isolated node. The index plus 3 means that the node can still reach Redis.
        says: Each node's announcement: its own index if it is blank, the index of the node that it is joining, or -1.
        confirmed: The nodes that had the message when it was confirmed, and the nodes on which a fault has since
            destroyed it.
    """

    nodes: tuple[Node, Node, Node] = (Node(), Node(), Node())
    cut: int = -1
    redis: bool = True
    master: int = -1
    says: tuple[int, int, int] = (-1, -1, -1)
    incarnations: tuple[int, int, int] = (0, 0, 0)
    confirmed: tuple[int, int] | None = None
    declared: bool = False


Step = tuple[str, "Cluster"]


def healthy() -> State:
    """Return a state with three running members, each with a replica of the queue."""
    volume = Volume(incarnation=1, metadata=Metadata(1, 7, 1, True, (1, 1, 1)), queue=Queue(7, 1, False))
    a, b, c = (Node(server=2, has_started=True, volume=volume) for i in NODES)
    return State((a, b, c), master=0, incarnations=(1, 1, 1), declared=True)


class _Mutable:
    """A mutable version of `Node`."""

    __slots__ = Node._fields

    def __init__(self, node: Node) -> None:
        (
            self.alive,
            self.server,
            self.joins,
            self.has_started,
            self.failed,
            self.planned,
            self.volume,
            self.left,
        ) = node

    def stop(self, *, failed: bool = False) -> None:
        self.server, self.joins, self.has_started, self.failed = 0, -1, False, failed

    def start(self, *, joins: int = -1) -> None:
        self.server, self.joins, self.has_started, self.failed = 1, joins, False, False

    def write(self, **fields: Any) -> None:
        self.volume = self.volume._replace(**fields)


class Cluster:
    """A mutable state, whose normal form is returned by `state()`.

    `pauses` selects RabbitMQ with Mnesia. `harm` describes any needed data that the last action destroyed.
    """

    __slots__ = ("confirmed", "cut", "declared", "harm", "incarnations", "master", "nodes", "pauses", "redis", "says")

    def __init__(self, state: State, *, pauses: bool = False) -> None:
        nodes, self.cut, self.redis, self.master, says, incarnations, self.confirmed, self.declared = state
        self.nodes = [_Mutable(node) for node in nodes]
        self.incarnations = list(incarnations)
        self.says = list(says)
        self.pauses = pauses
        self.harm = ""

    # -- the network

    def linked(self, i: int, j: int) -> bool:
        return i == j or self.cut < 0 or (self.cut % 3 != i and self.cut % 3 != j)

    def has_redis(self, i: int) -> bool:
        return self.redis and self.cut != i

    # -- the metadata store

    def metadata(self, i: int) -> Metadata:
        found = self.nodes[i].volume.metadata
        assert found is not None
        return found

    def same_store(self, i: int) -> list[int]:
        """Return the nodes reachable from `i` that run a metadata store of the same cluster."""
        cluster = self.metadata(i).cluster
        return [
            j
            for j, n in enumerate(self.nodes)
            if n.server and n.joins < 0 and n.volume.metadata and n.volume.metadata.cluster == cluster
            if self.linked(i, j)
        ]

    def latest(self, nodes: list[int]) -> Metadata:
        return max(
            (self.metadata(j) for j in nodes), key=lambda found: (found.version, found.users, found.incarnations)
        )

    def has_majority(self, i: int) -> bool:
        n = self.nodes[i]
        if not n.server or n.joins >= 0 or n.volume.metadata is None:
            return False
        there = self.same_store(i)
        members = self.latest(there).members
        return bool(members >> i & 1) and sum(members >> j & 1 for j in there) >= MAJORITY[members]

    def write_metadata(self, nodes: list[int], **fields: Any) -> None:
        fresh = self.latest(nodes)._replace(**fields)
        for j in nodes:
            if fresh.members >> j & 1:
                self.nodes[j].write(metadata=fresh)

    def answers(self, i: int) -> bool:
        """Return whether the node responds to `cluster_status`."""
        return self.nodes[i].server == 2 and (not self.pauses or self.has_majority(i))

    def running(self, i: int) -> int:
        """Return the bitmask of the members that node `i` reports as running.

        Khepri counts any member whose broker is running, even in another cluster. Mnesia counts only its own cluster.
        """
        cluster, members = self.metadata(i)[:2]
        mask = 0
        for j in NODES:
            if (members | 1 << i) >> j & 1 and self.linked(i, j) and self.answers(j):
                mask |= (not self.pauses or self.metadata(j).cluster == cluster) << j
        return mask

    # -- the queue

    def replicas(self, i: int) -> list[int]:
        """Return the nodes reachable from `i` that run a replica."""
        cluster = self.metadata(i).cluster
        return [
            j
            for j, n in enumerate(self.nodes)
            if n.server == 2 and n.volume.queue and n.volume.metadata and n.volume.metadata.cluster == cluster
            if self.linked(i, j)
        ]

    def queue(self, i: int) -> Queue | None:
        """Return the most recent replica that is reachable from `i`."""
        found = [queue for j in self.replicas(i) if (queue := self.nodes[j].volume.queue)]
        return max(found, key=lambda queue: queue.version, default=None)

    def has_leader(self, i: int) -> bool:
        queue = self.queue(i)
        return queue is not None and sum(queue.replicas >> j & 1 for j in self.replicas(i)) >= MAJORITY[queue.replicas]

    def write_queue(self, nodes: list[int], replicas: int, version: int) -> None:
        for j in nodes:
            queue = self.nodes[j].volume.queue
            self.nodes[j].write(queue=Queue(replicas, version, queue is not None and queue.holds))

    def holders(self) -> list[int]:
        return [i for i, n in enumerate(self.nodes) if n.volume.queue and n.volume.queue.holds]

    # -- the normal form

    def state(self) -> State:
        """Let the brokers settle, then return the state with versions and incarnations replaced by their ranks."""
        for n in self.nodes:
            if not n.alive:
                n.stop()
                n.planned = None
        self._settle()
        volumes = [volume for n in self.nodes for volume in (n.volume, n.left) if volume]
        stores = {found for volume in volumes if (found := volume.metadata)}
        clusters = _ranks({found.cluster for found in stores})
        versions = {c: _ranks({found.version for found in stores if found.cluster == c}) for c in clusters}
        queues = {
            c: _ranks({v.queue.version for v in volumes if v.queue and (v.metadata.cluster if v.metadata else 0) == c})
            for c in (0, *clusters)
        }
        numbers = [
            _ranks(
                {0, self.incarnations[i]}
                | {volume.incarnation for volume in (n.volume, n.left) if volume}
                | {found.incarnations[i] for found in stores},
                first=0,
            )
            for i, n in enumerate(self.nodes)
        ]

        def normal(i: int, volume: Volume | None) -> Volume | None:
            if volume is None or volume is BLANK:
                return volume
            found, queue = volume.metadata, volume.queue
            if queue is not None:
                versions_here = queues[found.cluster if found else 0]
                queue = Queue(queue.replicas, versions_here[queue.version], queue.holds)
            if found is not None:
                x, y, z = (numbers[j][number] for j, number in enumerate(found.incarnations))
                version = versions[found.cluster][found.version]
                found = Metadata(clusters[found.cluster], found.members, version, found.users, (x, y, z))
            return Volume(volume.joining, volume.growing, numbers[i][volume.incarnation], found, queue, volume.damaged)

        a, b, c = (
            Node(
                n.alive,
                n.server,
                n.joins,
                n.has_started,
                n.failed,
                n.planned,
                normal(i, n.volume) or BLANK,
                normal(i, n.left),
            )
            for i, n in enumerate(self.nodes)
        )
        x, y, z = (numbers[i][number] for i, number in enumerate(self.incarnations))
        says = (self.says[0], self.says[1], self.says[2])
        return State((a, b, c), self.cut, self.redis, self.master, says, (x, y, z), self.confirmed, self.declared)

    def _settle(self) -> None:
        """Apply the steps that brokers take immediately: finish booting and learn the current membership."""
        again = True
        while again:
            again = False
            for i, n in enumerate(self.nodes):
                if n.server and self.has_majority(i):
                    latest = self.latest(self.same_store(i))
                    again = again or n.volume.metadata != latest or n.server == 1
                    n.server = 2
                    n.write(metadata=latest)
        for i, n in enumerate(self.nodes):
            if n.server == 2 and n.volume.metadata and n.volume.queue is None:
                queue = self.queue(i)
                if queue and queue.replicas >> i & 1:
                    n.write(queue=Queue(queue.replicas, queue.version, holds=False))

    # -- sentinel observations

    def look(self, i: int) -> View | None:
        """Model `NodeSentinel._view(fresh=True)`, including its effects on Redis.

        Return `None` if the node was stopped because it started as a standalone cluster instead of joining.
        """
        n, redis = self.nodes[i], self.has_redis(i)
        members = running = 0
        server: Any = ("stopped", "starting", "starting")[n.server]
        failed = n.failed if n.server == 0 else not n.has_started
        if n.server == 2 and self.answers(i):
            server, failed = "up", False
            members, running = self.metadata(i).members, self.running(i)
            if n.volume.joining >= 0:
                if members == 1 << i:
                    n.volume = BLANK
                    n.stop()
                    return None
                n.write(joining=-1)
        data: Any = "kept" if n.volume.metadata else "blank"
        if n.volume.joining >= 0:
            data = "joining"
        says_blank = server == "stopped" and (data == "blank" or (data == "joining" and failed))
        if says_blank and redis:
            self.says[i] = i
        peers: list[tuple[int, str, int, int, int]] = []
        known = self.incarnations[i] if redis else 0
        if server != "up" or running != 7:
            for j in NODES:
                if j == i:
                    continue
                if not self.nodes[j].alive or not self.linked(i, j):
                    peers.append((j, "silent", 0, 0, self.says[j] if redis else -1))
                elif self.answers(j):
                    found = self.metadata(j)
                    peers.append((j, "up", found.members, self.running(j), -1))
                    known = max(known, found.incarnations[i])
                else:
                    peers.append((j, "down", 0, 0, self.says[j] if redis else -1))
        store: tuple[int, int] | None = (-1, known)
        if server == "stopped" and data != "kept":
            store = None
            if redis:
                if not any(peer[1] == "up" for peer in peers):
                    self.master = i if self.master < 0 else self.master
                elif self.master == i:
                    self.master = -1
                store = (self.master, 0)
        view = _view(i, data, server, failed, members, running, tuple(peers), store, n.volume.incarnation)
        if n.volume.damaged and failed:
            return replace(view, failure=BootFailure("damage", "", REBUILD_AFTER), replicas=self._replicas_of(view))
        return view

    def _replicas_of(self, view: View) -> Replicas | None:
        """Model `NodeSentinel._ask_replicas`."""
        if not view.up:
            return None
        peer = NAMES.index(view.up[0].name)
        queue = self.queue(peer)
        online = frozenset(NAMES[j] for j in self.replicas(peer))
        sets: tuple[ReplicaSet, ...] = ()
        # The metadata store lists the queue, even if no replica is running.
        if any(n.volume.queue for n in self.nodes):
            sets = (ReplicaSet(type="quorum", name="q", members=SETS[queue.replicas if queue else 0], online=online),)
        holding = {j in self.holders() for j in self.replicas(peer)}
        lagging = frozenset(("q",) if len(holding) > 1 else ())
        return Replicas(nodes=view.up[0].members, serving=view.up[0].running, sets=sets, lagging=lagging)

    # -- sentinel actions

    def settle(self, i: int, view: View) -> bool:
        """Model `NodeSentinel._settle` for a running node with a majority. Return `False` if peers disagree."""
        n = self.nodes[i]
        other = next((j for j in NODES if j != i and NAMES[j] in view.running), None)
        if other is not None and not (
            self.answers(other) and self.running(other) >> i & 1 and SETS[self.metadata(other).members] == view.members
        ):
            return False
        n.has_started = True
        known = max(self.incarnations[i] if self.has_redis(i) else 0, self.metadata(i).incarnations[i])
        if known > n.volume.incarnation or n.volume.incarnation == 0:
            n.write(incarnation=known + 1)
        if self.has_redis(i):
            self.says[i] = -1
            self.incarnations[i] = n.volume.incarnation
            if self.master < 0:
                self.master = i
        if self.has_majority(i):
            numbers = list(self.metadata(i).incarnations)
            numbers[i] = n.volume.incarnation
            self.write_metadata(self.same_store(i), users=True, incarnations=tuple(numbers))
        if n.volume.growing:
            self._grow(i)
        return True

    def _grow(self, i: int) -> None:
        n, queue = self.nodes[i], self.queue(i)
        if queue is None:
            cluster = self.metadata(i).cluster
            if any(o.volume.queue and o.volume.metadata and o.volume.metadata.cluster == cluster for o in self.nodes):
                return  # The queue exists, but its replicas are unreachable.
        elif not queue.replicas >> i & 1:
            if not self.has_leader(i):
                return
            there = self.replicas(i)
            holds = any(each.volume.queue and each.volume.queue.holds for each in (self.nodes[j] for j in there))
            self.write_queue(there, queue.replicas | 1 << i, queue.version + 1)
            n.write(queue=Queue(queue.replicas | 1 << i, queue.version + 1, holds))
        n.write(growing=False)

    def act(self, i: int) -> str:
        """Apply the planned action to the current state, and return a label for the trace."""
        n = self.nodes[i]
        assert n.planned is not None
        (kind, peer), n.planned = n.planned, None
        number = max(self.incarnations[i], n.volume.incarnation) + 1
        if kind in ("ForgetThenJoin", "Rebuild"):
            return f"{NAMES[i]} does {kind}{'' if self._forget(i, peer) else ', which fails'}"
        self._note_harm(i)
        if kind == "WipeThenJoin":
            n.volume = BLANK
            n.stop()
            return f"{NAMES[i]} does {kind}"
        if self.has_redis(i):
            self.says[i] = peer if kind == "Join" else -1
        if kind == "Bootstrap":
            fresh = 1 + max(
                (v.metadata.cluster for o in self.nodes for v in (o.volume, o.left) if v and v.metadata), default=0
            )
            n.volume = Volume(incarnation=number, metadata=Metadata(fresh, 1 << i, 1, False, (0, 0, 0)))
            n.start()
        else:
            n.volume = Volume(joining=peer, growing=True, incarnation=number)
            n.start(joins=peer)
        return f"{NAMES[i]} does {kind}"

    def _forget(self, i: int, peer: int) -> bool:
        if not (self.linked(i, peer) and self.answers(peer) and self.has_majority(peer)):
            return False
        there, found = self.same_store(peer), self.latest(self.same_store(peer))
        if not found.members >> i & 1:
            return False
        self.write_metadata(there, members=found.members & ~(1 << i), version=found.version + 1)
        queue = self.queue(peer)
        if queue and queue.replicas >> i & 1 and self.has_leader(peer):
            self.write_queue(self.replicas(peer), queue.replicas & ~(1 << i), queue.version + 1)
        return True

    def _note_harm(self, i: int) -> None:
        volume = self.nodes[i].volume
        if volume.metadata and volume.queue and volume.queue.holds:
            cluster = volume.metadata.cluster
            others = [self.nodes[j].volume.metadata for j in self.holders() if j != i]
            if not any(other and other.cluster == cluster for other in others):
                self.harm = "the only copy of a confirmed message"
        if volume.damaged and volume.metadata and volume.queue:
            others = [self.nodes[j].volume.queue for j in NODES if j != i]
            latest = max((queue for queue in others if queue), key=lambda queue: queue.version, default=volume.queue)
            if latest.replicas >> i & 1 and latest.replicas.bit_count() - 1 < MAJORITY[latest.replicas]:
                self.harm = "a replica that the queue's majority depends on"


@cache
def _view(
    i: int,
    data: Any,
    server: Any,
    failed: bool,
    members: int,
    running: int,
    peers: tuple[tuple[int, Any, int, int, int], ...],
    store: tuple[int, int] | None,
    incarnation: int,
) -> View:
    return View(
        node=NAMES[i],
        nodes=NAMES,
        data=data,
        server=server,
        failed=failed,
        members=SETS[members],
        running=SETS[running],
        peers=tuple(
            Peer(
                name=NAMES[j],
                reachability=how,
                members=SETS[m],
                running=SETS[r],
                blank=says == j,
                joins=NAMES[says] if says not in (-1, j) else None,
            )
            for j, how, m, r, says in peers
        ),
        store=store and StoreView(master=NAMES[store[0]] if store[0] >= 0 else None, incarnation=store[1]),
        incarnation=incarnation,
    )


@cache
def _decide(view: View) -> Action:
    return plan(view)


def problems(state: State, *, pauses: bool) -> Iterator[str]:
    """Yield what the sentinels report to an operator."""
    for i in NODES:
        view = Cluster(state, pauses=pauses).look(i)
        if view is None:
            continue
        action = _decide(view)
        if isinstance(action, Block):
            yield action.reason
        if text := boot_problem(view):
            yield text


def steps(state: State, *, pauses: bool) -> Iterator[Step]:
    """Yield every possible next step that is not a fault."""
    for i, n in enumerate(state.nodes):
        s = Cluster(state, pauses=pauses)
        if not n.alive:
            s.nodes[i].alive = True
            yield f"{NAMES[i]}'s container starts again", s
        elif n.planned is not None:
            yield s.act(i), s
        elif (label := _look_and_decide(s, i)) is not None:
            yield label, s
            if n.failed and label.endswith("starts with its data"):
                s = Cluster(state, pauses=pauses)
                s.look(i)  # The sentinel publishes its observation, then pauses before it retries.
                yield f"{NAMES[i]} is about to start again", s
    yield from _broker_steps(state, pauses)
    yield from _client_steps(state, pauses)
    yield from _surroundings(state, pauses)


def _look_and_decide(s: Cluster, i: int) -> str | None:
    n, name = s.nodes[i], NAMES[i]
    view = s.look(i)
    if view is None:
        return f"{name} has joined nobody, and ends its server"
    action = _decide(view)
    kind = type(action).__name__
    if kind in DESTRUCTIVE:
        n.planned = (kind, NAMES.index(getattr(action, "peer", name)))
        return f"{name} plans {kind} ({getattr(action, 'reason', '')})"
    if kind == "Start":
        if s.has_redis(i):
            s.says[i] = -1
        if n.volume.damaged:
            n.stop(failed=True)
            return f"{name} fails to boot with its damaged data"
        n.start(joins=n.volume.joining if n.volume.metadata is None else -1)
        return f"{name} starts with its data"
    if view.server == "up" and kind in ("Wait", "Block"):
        n.has_started = True
    if kind == "Ready" and not s.settle(i, view):
        return None
    return f"{name}: {kind}"


def _broker_steps(state: State, pauses: bool) -> Iterator[Step]:
    for i, n in enumerate(state.nodes):
        s = Cluster(state, pauses=pauses)
        paused = n.server == 2 and not n.has_started and not s.answers(i)
        if not n.alive or n.planned is not None or not (n.server == 1 or paused):
            continue
        peer = n.joins
        if peer < 0:
            if n.volume.joining >= 0:
                s.nodes[i].stop(failed=True)
                yield f"{NAMES[i]} does not come up with what its join has left", s
        elif s.linked(i, peer) and s.answers(peer) and s.has_majority(peer):
            there = s.same_store(peer)
            found = s.latest(there)
            s.write_metadata(there, members=found.members | 1 << i, version=found.version + 1)
            s.nodes[i].write(metadata=s.metadata(peer))
            s.nodes[i].joins = -1
            yield f"{NAMES[i]}'s broker becomes a member by {NAMES[peer]}", s
        else:
            fresh = 1 + max(
                (v.metadata.cluster for o in state.nodes for v in (o.volume, o.left) if v and v.metadata), default=0
            )
            s.nodes[i].write(metadata=Metadata(fresh, 1 << i, 1, False, (0, 0, 0)))
            s.nodes[i].joins, s.nodes[i].server = -1, 2
            yield f"{NAMES[i]}'s broker finds nobody to join, and comes up alone", s


def _client_steps(state: State, pauses: bool) -> Iterator[Step]:
    """Yield the client steps: declare the queue, publish one message, and copy it to lagging replicas at any time."""
    seen = Cluster(state, pauses=pauses)
    serving = [i for i, n in enumerate(state.nodes) if n.has_started and seen.answers(i) and seen.has_majority(i)]
    if not state.declared:
        for i in serving[:1]:
            s = Cluster(state, pauses=pauses)
            s.declared = True
            replicas = [j for j in NODES if s.running(i) >> j & 1 and s.metadata(j).cluster == s.metadata(i).cluster]
            s.write_queue(replicas, sum(1 << j for j in replicas), 1)
            yield f"a queue is declared, with replicas on {_named(replicas)}", s
    elif state.confirmed is None:
        for i in [i for i in serving if seen.has_leader(i)][:1]:
            queue = seen.queue(i)
            assert queue is not None
            there = [j for j in seen.replicas(i) if queue.replicas >> j & 1]
            for mask in range(1, 8):
                holders = [j for j in there if mask >> j & 1]
                if len(holders) == mask.bit_count() >= MAJORITY[queue.replicas]:
                    s = Cluster(state, pauses=pauses)
                    for j in holders:
                        s.nodes[j].write(queue=queue._replace(holds=True))
                    s.confirmed = (mask, 0)
                    yield f"a message is confirmed by {_named(holders)}", s
    else:
        for i, n in enumerate(state.nodes):
            lags = n.server == 2 and n.volume.metadata and n.volume.queue and not n.volume.queue.holds
            if lags and seen.has_leader(i) and any(j in seen.holders() for j in seen.replicas(i)):
                s = Cluster(state, pauses=pauses)
                s.nodes[i].write(queue=n.volume.queue._replace(holds=True))
                yield f"{NAMES[i]}'s replica receives the message", s


def _surroundings(state: State, pauses: bool) -> Iterator[Step]:
    """Yield the steps in which a partition heals, Redis recovers, or a Redis key expires."""
    if state.cut >= 0:
        yield "the network is whole again", Cluster(state._replace(cut=-1), pauses=pauses)
    if not state.redis:
        back = state._replace(redis=True)
        yield "Redis is back, with what it had", Cluster(back, pauses=pauses)
        empty = back._replace(master=-1, says=(-1, -1, -1), incarnations=(0, 0, 0))
        yield "Redis is back, and empty", Cluster(empty, pauses=pauses)
    seen = Cluster(state, pauses=pauses)
    for i, n in enumerate(state.nodes):
        waits = n.alive and seen.has_redis(i) and n.server == 0 and (n.volume.metadata is None or n.volume.joining >= 0)
        if state.says[i] >= 0 and not (waits and state.says[i] == i):
            s = Cluster(state, pauses=pauses)
            s.says[i] = -1
            yield f"{NAMES[i]}'s word that it is blank or joins runs out", s
        if state.master == i and state.says[i] != i:
            serves = n.server == 1 or (n.server == 2 and seen.has_majority(i))
            if not (n.alive and seen.has_redis(i) and (waits or serves)):
                yield f"{NAMES[i]}'s master lease runs out", Cluster(state._replace(master=-1), pauses=pauses)


def faults(state: State, kinds: frozenset[str], *, pauses: bool) -> Iterator[Step]:
    """Yield every fault that can happen now. `kinds` is a subset of `FAULTS`."""

    def loses(s: Cluster, i: int, volume: Volume) -> None:
        lost = s.nodes[i].volume.queue
        if s.confirmed and lost and lost.holds:
            s.confirmed = (s.confirmed[0], s.confirmed[1] | 1 << i)
        s.nodes[i].alive, s.nodes[i].volume = False, volume

    for i, n in enumerate(state.nodes):
        name = NAMES[i]
        if "crash" in kinds and n.alive:
            s = Cluster(state, pauses=pauses)
            s.nodes[i].alive = False
            yield f"FAULT: {name}'s container is killed", s
        if "damage" in kinds and n.volume.metadata and n.volume.joining < 0 and not n.volume.damaged:
            s = Cluster(state, pauses=pauses)
            s.nodes[i].alive = False
            s.nodes[i].write(damaged=True)
            yield f"FAULT: {name} crashes, and its data is damaged", s
        if "wipe" in kinds and n.volume != BLANK:
            s = Cluster(state, pauses=pauses)
            loses(s, i, BLANK)
            yield f"FAULT: {name} loses its volume", s
        place = "its old host" if n.left else "another host"
        if "move" in kinds:
            s = Cluster(state, pauses=pauses)
            loses(s, i, n.left or BLANK)
            s.nodes[i].left = n.volume
            yield f"FAULT: {name} moves to {place}", s
        if "move with Redis" in kinds and not any(other.left for j, other in enumerate(state.nodes) if j != i):
            s = Cluster(state, pauses=pauses)
            loses(s, i, n.left or BLANK)
            s.nodes[i].left = n.volume
            s.master, s.says, s.incarnations = -1, [-1, -1, -1], [0, 0, 0]
            s.incarnations[i] = s.nodes[i].volume.incarnation
            yield f"FAULT: {name} and Redis move to {place}", s
        if "stall" in kinds and n.planned is not None and (state.says[i] >= 0 or state.master == i):
            s = Cluster(state, pauses=pauses)
            s.says[i] = -1
            s.master = -1 if s.master == i else s.master
            yield f"FAULT: {name}'s sentinel stands still until its leases have run out", s
        if state.cut < 0 and "cut" in kinds:
            yield f"FAULT: {name} is cut off from all", Cluster(state._replace(cut=i), pauses=pauses)
        if state.cut < 0 and "cut from peers" in kinds:
            yield f"FAULT: {name} is cut off from its peers", Cluster(state._replace(cut=i + 3), pauses=pauses)
    if "power" in kinds and sum(n.alive for n in state.nodes) > 1:
        s = Cluster(state, pauses=pauses)
        for n in s.nodes:
            n.alive = False
        yield "FAULT: power cut of all", s
    if "redis" in kinds and state.redis:
        yield "FAULT: Redis is gone", Cluster(state._replace(redis=False), pauses=pauses)


def violation(state: State, *, pauses: bool) -> str | None:
    """Return a description of the invariant that the state violates, or `None`."""
    s = Cluster(state, pauses=pauses)
    answering = [i for i in NODES if s.answers(i) and s.has_majority(i)]
    serving = [i for i in answering if s.metadata(i).users]
    for i in serving:
        for j in serving:
            if s.metadata(i).cluster != s.metadata(j).cluster:
                return "two clusters take messages"
            if not s.linked(i, j):
                return "two sides of a cluster take messages"
    if state.confirmed is None:
        return None
    held, lost = state.confirmed
    for i in answering:
        queue = s.queue(i)
        if queue is None or not s.has_leader(i):
            continue
        empty = sum(j not in s.holders() for j in s.replicas(i) if queue.replicas >> j & 1)
        if empty < MAJORITY[queue.replicas]:
            continue  # Any replica that can be elected leader has the message.
        kept = (held & ~lost).bit_count()
        if kept * 2 > held.bit_count() or (kept and s.holders()) or lost.bit_count() < held.bit_count():
            return "a confirmed message is lost although a copy was kept"
    return None


def is_complete(state: State) -> bool:
    """Return whether all three nodes have settled in one cluster, with no partition or Redis outage."""
    return (
        state.cut < 0
        and state.redis
        and len({n.volume.metadata.cluster if n.volume.metadata else 0 for n in state.nodes}) == 1
        and all(
            n.server == 2
            and n.has_started
            and n.planned is None
            and n.volume.metadata is not None
            and n.volume.metadata.members == 7
            and n.volume.joining < 0
            and not n.volume.growing
            for n in state.nodes
        )
    )


def _named(nodes: list[int]) -> str:
    return ", ".join(NAMES[i] for i in nodes)


def _ranks(numbers: set[int], first: int = 1) -> dict[int, int]:
    return {number: rank for rank, number in enumerate(sorted(numbers), first)}
