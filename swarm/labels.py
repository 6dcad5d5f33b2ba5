"""Label the swarm's nodes: which host keeps which broker's volume, and which hosts run tasks.

Labels have values, `manager-master=true`, because placement constraints compare values. Labels without one, as the
shell-script scheduler set them, place nothing.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Final

from fogactors.errors import ConfigError
from swarm.docker import Docker, SwarmNode

MASTER: Final = "manager-master"
PLACEMENTS: Final[Mapping[str, Mapping[str, str]]] = {
    MASTER: {MASTER: "true"},
    "manager-rep1": {"manager-rep1": "true"},
    "manager-rep2": {"manager-rep2": "true"},
    "worker1": {"worker1": "true", "fog": "1"},
    "worker2": {"worker2": "true", "fog": "3"},
}
"""Place to its labels. Hosts with `fog=1` run tasks of the light tier, hosts with `fog=3` medium and heavy ones."""
BROKERS: Final[Mapping[str, str]] = {
    MASTER: "rabbitmq1",
    "manager-rep1": "rabbitmq2",
    "manager-rep2": "rabbitmq3",
}
"""Place to the service of the broker that runs there."""

_MANAGER: Final = "manager-"
_NO_TASKS: Final = "takes no tasks: it is down, drained or paused"


@dataclass(frozen=True, slots=True)
class Change:
    """Labels to add to a node and to remove from it. Docker needs its `id`, because two nodes may have the same name
    after a host was set up again."""

    node: str
    id: str
    place: str
    add: Mapping[str, str]
    remove: tuple[str, ...] = ()


def choose(found: Sequence[SwarmNode], asked: Mapping[str, str]) -> dict[str, SwarmNode]:
    """Choose the node of each place.

    A place that the operator does not ask for keeps its node; a free one goes to the first free manager or worker by
    name. One node may have several manager places on request, as in a swarm of one machine for trials, but not both
    worker places, because the label `fog` has one value.

    Args:
        asked: Place to node, by name or id.

    Raises:
        ConfigError: A node does not exist, is ambiguous or does not fit.
    """
    chosen = {place: _named(name, found) for place, name in asked.items()}
    # A node that gets a new place loses its other places of the same kind.
    new = {(_is_manager(place), node.id) for place, node in chosen.items() if place not in node.labels}
    for place in [place for place in PLACEMENTS if place not in asked]:
        holders = [node for node in found if place in node.labels and (_is_manager(place), node.id) not in new]
        if len(holders) > 1 and len({node.name for node in holders}) == 1:
            holders = [node for node in holders if node.ready] or holders
        if len(holders) > 1:
            shown = ", ".join(_called(node, found) for node in holders)
            one = holders[0]
            raise ConfigError(f"{place} is on {shown}: say which one, e.g. --{place} {_word(one, found)}")
        if holders:
            chosen[place] = holders[0]
    for place, node in chosen.items():
        if _is_manager(place) and not node.manager:
            text = f"{place} must be a manager, and {_called(node, found)} is none"
            raise ConfigError(f"{text}: `docker node promote {_word(node, found)}`")
    for place in PLACEMENTS:
        if place not in chosen:
            chosen[place] = _free(place, found, chosen)
    if chosen["worker1"].id == chosen["worker2"].id:
        raise ConfigError(f"worker1 and worker2 must be two nodes, and both are {_called(chosen['worker1'], found)}")
    return {place: chosen[place] for place in PLACEMENTS}


def plan_labels(found: Sequence[SwarmNode], chosen: Mapping[str, SwarmNode]) -> list[Change]:
    """Return the changes that give each place its node."""
    return [change for place in PLACEMENTS for change in _changes(place, chosen, found)]


def consequences(
    found: Sequence[SwarmNode], chosen: Mapping[str, SwarmNode], stack: str, *, running: bool
) -> list[str]:
    """Return warnings for the operator about brokers that move or are down.

    Raises:
        ConfigError: The stack is `running`, and two of its brokers would be without data at the same time.
    """
    moves = {place: old for place in BROKERS if (old := _old(place, chosen[place], found)) is not None}
    if running:
        _check(moves, chosen, found)
    output = [_of_move(place, old, chosen[place], found, stack) for place, old in moves.items()]
    return [text for text in output if text] + [
        f"{place} is on {_called(node, found)}, which {_NO_TASKS}; {_remedy(place, node, found)}"
        for place, node in chosen.items()
        if not node.ready
    ]


def _old(place: str, new: SwarmNode, found: Sequence[SwarmNode]) -> SwarmNode | None:
    """Return the node that a place's broker leaves; None: it does not move."""
    held = [node for node in found if node.labels.get(place) == PLACEMENTS[place][place]]
    return held[0] if held and new.id not in {node.id for node in held} else None


def _check(moves: Mapping[str, SwarmNode], chosen: Mapping[str, SwarmNode], found: Sequence[SwarmNode]) -> None:
    places = list(moves)
    ways = [f"from {_called(old, found)} to {_called(chosen[place], found)}" for place, old in moves.items()]
    unavailable = _unavailable_broker(moves, chosen, found)
    if len(moves) > 1:
        more = [f" and {place} {way}" for place, way in zip(places[1:], ways[1:], strict=True)]
        problem = f"{places[0]} would go {ways[0]}{''.join(more)} at once"
    elif unavailable and any(
        old.ready for old in moves.values()
    ):  # moving only a broker that is down loses nothing more
        problem = f"{places[0]} would go {ways[0]} while {unavailable}"
    else:
        return
    raise ConfigError(
        f"{problem}, and two brokers that begin without data have no majority to take them in; move one when "
        "`make rabbitmq` says that the cluster is whole, and the next when it says so again"
    )


def _unavailable_broker(
    moves: Mapping[str, SwarmNode], chosen: Mapping[str, SwarmNode], found: Sequence[SwarmNode]
) -> str:
    """Describe a broker that does not move and is down, as far as its node shows; empty: there is none."""
    for place in BROKERS:
        node = chosen[place]
        if place not in moves and not node.ready:
            return f"{place} is on {_called(node, found)}, which takes no tasks"
        if place not in moves and node.labels.get(place) != PLACEMENTS[place][place]:
            return f"{place} has only now got {_called(node, found)}"
    return ""


def _of_move(place: str, old: SwarmNode, new: SwarmNode, found: Sequence[SwarmNode], stack: str) -> str:
    if old.name == new.name and not old.ready:
        return ""  # the same host, set up again: there is no second volume
    broker = BROKERS[place]
    text = (
        f"{broker} starts without data on {_called(new, found)}, and joins the others when they run; its volume on "
        f"{_called(old, found)} is now out of date: run `docker volume rm {stack}_{broker}-data` there before {place} "
        "returns to it"
    )
    redis = "; Redis goes with it, and has no data there until `make restore`"
    return text + (redis if place == MASTER else "")


def _remedy(place: str, node: SwarmNode, found: Sequence[SwarmNode]) -> str:
    others = [each for each in found if each.name == node.name and each.ready]
    if others:
        return f"--{place} {others[0].id} gives it to the other {node.name}"
    return f"--{place} NODE gives it to another"


def _is_manager(place: str) -> bool:
    return place.startswith(_MANAGER)


def _named(name: str, found: Sequence[SwarmNode]) -> SwarmNode:
    """Find a node by its name or id; of several with the same name, the one that is up."""
    same = [node for node in found if name in (node.name, node.id)]
    if not same:
        raise ConfigError(f"there is no node {name!r}; there are {', '.join(sorted({node.name for node in found}))}")
    ready = [node for node in same if node.ready]
    if len(same) == 1 or len(ready) == 1:
        return (ready or same)[0]
    ids = " or ".join(sorted(node.id for node in ready or same))
    if ready:
        raise ConfigError(f"{len(same)} nodes are called {name}, and more than one is up: say which by its id, {ids}")
    text = f"{len(same)} nodes are called {name}, and none takes tasks"
    raise ConfigError(f"{text}; `docker node rm` with the id of the one that is gone for good, {ids}")


def _called(node: SwarmNode, found: Sequence[SwarmNode]) -> str:
    word = _word(node, found)
    return node.name if word == node.name else f"{node.name} ({word})"


def _word(node: SwarmNode, found: Sequence[SwarmNode]) -> str:
    """Return the node's name, or its id when another node has the same name."""
    return node.id if sum(each.name == node.name for each in found) > 1 else node.name


def _free(place: str, found: Sequence[SwarmNode], chosen: Mapping[str, SwarmNode]) -> SwarmNode:
    manager = _is_manager(place)
    taken = {node.id for other, node in chosen.items() if _is_manager(other) == manager}
    free = [node for node in found if node.manager == manager and node.id not in taken]
    if not free:
        kind = "manager" if manager else "worker"
        text = f"{place} has no node: this swarm has no {kind} that is free"
        raise ConfigError(f"{text}; let another one join, or name one, e.g. --{place} {_word(found[0], found)}")
    return next((node for node in free if node.ready), free[0])


def _changes(place: str, chosen: Mapping[str, SwarmNode], found: Sequence[SwarmNode]) -> list[Change]:
    node, wanted = chosen[place], PLACEMENTS[place]
    changes: list[Change] = []
    for other in found:
        # The label `fog` of nodes without a place is kept: the operator may add machines to a tier.
        if other.id != node.id and place in other.labels:
            gone = tuple(key for key in wanted if key in other.labels and not _held(key, other, chosen))
            changes.append(Change(_called(other, found), other.id, place, {}, gone))
    add = {key: value for key, value in wanted.items() if node.labels.get(key) != value}
    return [*changes, Change(_called(node, found), node.id, place, add)] if add else changes


def _held(key: str, node: SwarmNode, chosen: Mapping[str, SwarmNode]) -> bool:
    return any(each.id == node.id and key in PLACEMENTS[place] for place, each in chosen.items())


def apply_labels(docker: Docker, changes: Sequence[Change]) -> None:
    """Change the labels in the swarm. Raises `DockerFailed`."""
    for change in changes:
        words = [word for key, value in change.add.items() for word in ("--label-add", f"{key}={value}")]
        words += [word for key in change.remove for word in ("--label-rm", key)]
        docker.run("node", "update", *words, change.id)
