"""Decides what a sentinel does next, as a pure function of what it sees.

A node that has data starts, whatever else is unavailable: the brokers must come up after a power cut even if the store
does not. Only a blank node waits, because it could do harm: as a cluster of its own, or as a voter without the messages
that it had confirmed. A node with outdated data could do the same, so it is refused if the cluster or the store knows
of later data. The nodes themselves are asked about their cluster. The store only tells which nodes are blank, and which
of several blank nodes may begin.

Some actions cannot be undone: `Bootstrap` makes a cluster, `Join` enters one, `ForgetThenJoin` removes a member from
one, `WipeThenJoin` puts a node's data aside, and `Recover` gives up members whose data is lost. For each a function
here checks its conditions (`_*_blocker`), and each is planned once more, on a fresh look, right before it is carried
out. Only `Recover` needs a person's decision as well: `fogactors cluster recover`.

`tests/cluster/model` runs this function through every order of looks, actions and faults.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Literal

from msgspec import Struct

Reachability = Literal["unresolved", "silent", "down", "refused", "up"]
"""The result of a look at a peer.

- `unresolved`: its name resolves to no address.
- `silent`: its host does not answer.
- `down`: its host answers, but no broker runs there, or not yet.
- `refused`: its node refuses our cookie.
- `up`: its node reports its cluster.
"""

_HOW = {
    "unresolved": "its name resolves to nobody",
    "silent": "its host does not answer",
    "down": "not running",
    "refused": "refuses our cookie",
    "up": "running",
}


class Peer(Struct, frozen=True, kw_only=True):
    """Another of the configured nodes.

    `members` and `running` are its own view of its cluster, if it is up. Its sentinel announces the rest through the
    store: it has no data (`blank`), or it had none and is about to join a node (`joins`).
    """

    name: str
    reachability: Reachability
    members: frozenset[str] = frozenset()
    running: frozenset[str] = frozenset()
    blank: bool = False
    joins: str | None = None


class StoreView(Struct, frozen=True, kw_only=True):
    """What the store knows.

    `master` holds the lease to begin a cluster. `incarnation` is the number of our node's latest data, as Redis or the
    running peers know it; 0: none knows any. `recovering` is the node that is just becoming a cluster of its own.
    """

    master: str | None = None
    incarnation: int = 0
    recovering: str | None = None


class View(Struct, frozen=True, kw_only=True):
    """All that a decision may depend on.

    Attributes:
        node: Our own node.
        nodes: All configured nodes, ours included.
        data: Our node's data. `joining` is the rest of an interrupted join.
        failed: With this data the server has ended by itself, or was not up in time.
        members, running: Our node's view of its cluster, if it is up. If it has just begun one it is the only member.
        peers: One for each other node; empty if they were not asked.
        store: None while the store is unavailable.
        incarnation: The number of our data, which grows; 0: an earlier version made the data, and gave it none.
        abandoned: The nodes whose data a person has declared lost for good; None: no person has decided to recover.
    """

    node: str
    nodes: tuple[str, ...]
    data: Literal["blank", "joining", "kept"]
    server: Literal["stopped", "starting", "up"] = "stopped"
    failed: bool = False
    members: frozenset[str] = frozenset()
    running: frozenset[str] = frozenset()
    peers: tuple[Peer, ...] = ()
    store: StoreView | None = StoreView()
    incarnation: int = 0
    abandoned: frozenset[str] | None = None

    @property
    def up(self) -> tuple[Peer, ...]:
        return tuple(peer for peer in self.peers if peer.reachability == "up")


class Bootstrap(Struct, frozen=True):
    """Start the blank node as a new cluster."""

    reason: str


class Start(Struct, frozen=True):
    """Start the node with the data that it has."""

    reason: str


class Join(Struct, frozen=True):
    """Start the blank node as a new member of the cluster of `peer`."""

    peer: str
    reason: str


class ForgetThenJoin(Struct, frozen=True):
    """Let `peer` remove our node, which has lost its data, from the cluster; then look again, and join."""

    peer: str
    reason: str


class WipeThenJoin(Struct, frozen=True):
    """Put aside the data, which the cluster of `peer` cannot use; then look again, and join."""

    peer: str
    reason: str


class Recover(Struct, frozen=True):
    """Make the node a cluster of its own with the data that it has, and give up all other members."""

    reason: str


On = Literal["store", "lease", "peers", "node"]


class Wait(Struct, frozen=True):
    """Do nothing until the next look, because no action is safe yet. `on`: what the node waits for, on which the
    longest wait depends."""

    reason: str
    on: On = "peers"


class Block(Struct, frozen=True):
    """Do nothing until a person changes something."""

    reason: str


class Ready(Struct, frozen=True):
    """The node is up and in the cluster. `missing`: the configured nodes that are not running in it."""

    missing: tuple[str, ...] = ()


Action = Bootstrap | Start | Join | ForgetThenJoin | WipeThenJoin | Recover | Wait | Block | Ready


def majority(count: int) -> int:
    """Return the smallest number that is more than half of `count`."""
    return count // 2 + 1


def plan(view: View) -> Action:
    """Return the next action."""
    if view.abandoned is not None and (view.members == frozenset((view.node,)) or recovery_blocker(view) is None):
        return Recover("a person has decided that its data is what is left of the cluster")
    if view.server == "up":
        return _when_up(view)
    if view.data == "kept":
        return _with_data(view)
    if view.server == "starting":
        return Wait("the node boots", "node")
    if view.data == "joining":
        return _when_joining(view)
    return _when_blank(view)


def _when_up(view: View) -> Action:
    if reason := _foreign_cluster(view):
        return Block(reason)
    if _wipe_blocker(view) is None:
        return _wipe(view)
    missing = tuple(name for name in view.nodes if name not in view.running)
    if len(view.running) < majority(len(view.members)):
        if reason := _majority_lost(view, view.members, view.node):
            return Block(reason)
        lost = _names(view.members - view.running)
        return Wait(f"quorum lost: of {_names(view.members)} these do not run: {lost}", "node")
    return Ready(missing)


def _with_data(view: View) -> Action:
    if _wipe_blocker(view) is None:
        return _wipe(view)
    if view.server == "starting":
        if reason := _majority_lost(view, _members(view), view.node):
            return Block(reason)
        return Wait("the node boots with the data that it has", "node")
    if view.store is not None and view.store.incarnation > view.incarnation:
        return Block(_stale(view))
    return Start("it has its data")


def _when_joining(view: View) -> Action:
    """Plan after an interrupted join. The node may be a member already, and the others may need it for their majority.
    So it starts with the data that the join has left. It counts as blank only if that has failed, and a blank node
    could go on."""
    if view.failed:
        action = _when_blank(view)
        if isinstance(action, Bootstrap | Join | ForgetThenJoin):
            return action
    return Start("its join was interrupted, and it may be a member already")


def _when_blank(view: View) -> Action:
    if view.store is None:
        return Wait("it is blank, and Redis is away, which says who may begin and who is blank as well", "store")
    refusing = [peer.name for peer in view.peers if peer.reachability == "refused"]
    if refusing:
        return Block(f"{_names(refusing)} refuses our Erlang cookie; give all nodes the same [cluster] cookie_file")
    if not view.up:
        if reason := _bootstrap_blocker(view):
            return Wait(reason, "lease" if all(peer.blank for peer in view.peers) else "peers")
        return Bootstrap("every node is here and blank, and this one holds the lease")
    if reason := _split(view.up):
        return Block(reason)
    peer = view.up[0]
    if any(each.members != peer.members for each in view.up):
        return Wait(f"{_names(each.name for each in view.up)} do not yet agree on who their members are")
    if reason := _majority_lost(view, peer.members, peer.name):
        return Block(reason)
    if view.node in peer.members:
        if reason := _forget_blocker(view):
            return Wait(reason)
        return ForgetThenJoin(peer.name, f"it has lost its data, and is still a member of {_names(peer.members)}")
    if reason := _join_blocker(view):
        return Wait(reason)
    return Join(peer.name, f"it is blank, and no member of {_names(peer.members)}")


# -- conditions of the actions that cannot be undone


def _bootstrap_blocker(view: View) -> str | None:
    """Require that every node is here and has no data, so that none has newer data. Only the holder of the lease may
    begin, so that only one cluster is made."""
    if view.data == "kept" or view.store is None or {peer.name for peer in view.peers} | {view.node} != {*view.nodes}:
        return "it has not seen all nodes"
    unknown = [f"{peer.name} ({_HOW[peer.reachability]})" for peer in view.peers if not peer.blank]
    if unknown:
        return f"it is blank, and does not know what data these have: {', '.join(unknown)}"
    if view.store.master != view.node:
        return f"all nodes are blank, and {view.store.master or 'nobody yet'} holds the lease to begin"
    return None


def _join_blocker(view: View) -> str | None:
    """Require that a majority of the cluster runs, and that it is the right cluster. A node that found no peer while it
    joined is a cluster of its own for a moment. So a small cluster is joined only if no node outside it can have the
    data of a larger one; a node that is about to join it as well has none."""
    peer = view.up[0]
    members = peer.members
    if len(peer.running & members) < majority(len(members)):
        return f"it is blank, and of {_names(members)} only {_names(peer.running)} run: no majority"
    if view.store is not None and view.store.recovering is not None:
        return f"it is blank, and {view.store.recovering} still recovers; a member now could vote without any data"
    outside = [each for each in view.peers if each.name not in members and not each.blank and each.joins not in members]
    if outside and len(members) < majority(len(view.nodes)):
        unknown = ", ".join(f"{each.name} ({_HOW[each.reachability]})" for each in outside)
        return f"it is blank, {_names(members)} may not be the whole cluster, and these may have its data: {unknown}"
    return None


def _forget_blocker(view: View) -> str | None:
    """Require that all other members run and see each other. The node comes back as a voter without any messages, so
    all that it had confirmed must be on a majority without it, even if one of two others lags behind."""
    others = view.up[0].members - {view.node}
    down = others - {peer.name for peer in view.up}
    for peer in view.up:
        down |= others - peer.running
    if down:
        return f"it has lost its data, and may come back only when all others run; {_names(down)} does not, or not yet"
    if any(view.node in peer.running for peer in view.up):
        return f"it has lost its data, and {_names(others)} still take it for running"
    return None


def _wipe_blocker(view: View) -> str | None:
    """Require that no cluster can use the data again: a majority of all nodes runs as one cluster without this node,
    and with its data the node does not come up, or comes up and takes itself for a member."""
    inside = [peer for peer in view.up if view.node not in peer.members]
    if len(inside) < majority(len(view.nodes)) or len(inside) < len(view.up):
        return "no majority in view that has forgotten it"
    members = inside[0].members
    if any(peer.members != members for peer in inside) or not {peer.name for peer in inside} <= members:
        return "those in view are not one cluster"
    if len(inside[0].running & members) < majority(len(members)):
        return "they have no majority"
    believes = view.server == "up" and members <= view.members
    if not believes and not view.failed:
        return "it may come up with its data"
    return None


def recovery_blocker(view: View) -> str | None:
    """Return why the node must not become a cluster of its own with its data; None: it may. The data of a majority must
    be lost for good: each of those nodes is blank, or a person has given it up and nothing runs there."""
    if view.data != "kept":
        return f"{view.node} has no data to recover from; run this on the node that has kept its data"
    members, abandoned = _members(view), view.abandoned or frozenset()
    running = [peer.name for peer in view.up if peer.name in members]
    if running:
        return f"{_names(running)} runs and has data; recover only one node, and stop and give up the others"
    known = [peer for peer in view.peers if peer.name in members]
    lost = {peer.name for peer in known if peer.blank or peer.name in abandoned}
    if len(members - lost) >= majority(len(members)):
        unknown = ", ".join(f"{peer.name} ({_HOW[peer.reachability]})" for peer in known if peer.name not in lost)
        return f"a majority may come back with its data: start {unknown or 'the other nodes'}"
    return None


def _wipe(view: View) -> WipeThenJoin:
    peer = view.up[0]
    return WipeThenJoin(peer.name, f"it was forgotten by {_names(peer.members)} while it kept its data")


# -- states that only a person can resolve


def _majority_lost(view: View, members: frozenset[str], survivor: str) -> str | None:
    """Return an error if a majority of `members` has lost its data: waiting does not bring that back."""
    blank = {peer.name for peer in view.peers if peer.blank}
    if view.data == "blank":
        blank.add(view.node)
    lost = members & blank
    if len(members - lost) >= majority(len(members)):
        return None
    return (
        f"{_names(lost)} lost their data, a majority of {_names(members)}, so the cluster cannot go on by itself; put "
        f"their volumes back, or run `fogactors cluster recover` on {survivor}"
    )


def _stale(view: View) -> str:
    """Return the error for data from before the node ran on another host. It lacks what the node confirmed there. The
    word of the store is reason enough not to start the node, but not to put its data aside."""
    host = view.node.rpartition("@")[2]
    return (
        f"its data is older than what {view.node} ran with last, on another host or volume, and has forgotten what was "
        f"confirmed there; stop it, and remove this host's volume: `docker volume rm <stack>_{host}-data`"
    )


def _foreign_cluster(view: View) -> str | None:
    """Return an error if a peer belongs to another cluster with data: only a person knows which one is right."""
    foreign = [peer for peer in view.up if not peer.members & view.members]
    if not view.members or not foreign:
        return _split(view.up)
    return _two(view.members, foreign[0].members)


def _split(peers: Iterable[Peer]) -> str | None:
    seen = list(peers)
    for peer in seen[1:]:
        if not peer.members & seen[0].members:
            return _two(seen[0].members, peer.members)
    return None


def _two(one: frozenset[str], other: frozenset[str]) -> str:
    return (
        f"there are two clusters, {_names(one)} and {_names(other)}; stop the nodes of the one whose data is worth "
        "less, and remove their data"
    )


def _members(view: View) -> frozenset[str]:
    """Return who is in the node's cluster; while it does not say so, all configured nodes may be."""
    return view.members or frozenset(view.nodes)


def _names(names: Iterable[str]) -> str:
    return ", ".join(sorted(names)) or "nobody"
