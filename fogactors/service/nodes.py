"""The nodes that run a service's tasks, as listed by `Service.nodes`."""

from msgspec import Struct
from msgspec.structs import replace

from fogactors.errors import StoreUnavailable
from fogactors.store import Store
from fogactors.store.results import RESULT_PREFIX
from fogactors.tasks.define.devices import implies_label
from fogactors.wire.monitoring import DeviceUsage, sum_devices


class Node(Struct, frozen=True):
    """A machine or container that is running a worker.

    Attributes:
        name: The name of the node. Pass it as `on=` to run a task there.
        labels: The labels of its workers, sorted. The name is not included.
        cpu: The number of cores of its largest worker, or `None` if unknown.
        memory_mb: The memory of its largest worker in MiB, or `None` if unknown.
        is_site: Whether the node is an edge site, which takes only the central tasks that specify its name.
        is_online: Whether the node has a current heartbeat. Only enrolled sites are listed while they are offline.
        devices: The devices that its workers provide, and the share of each that the tasks of all services held at the
            last heartbeat. An offline site has none.
    """

    name: str
    labels: tuple[str, ...] = ()
    cpu: float | None = None
    memory_mb: int | None = None
    is_site: bool = False
    is_online: bool = True
    devices: tuple[DeviceUsage, ...] = ()


async def live_nodes(store: Store, service: str, label: str | None) -> list[Node]:
    """Return the running nodes and the enrolled sites of a service, sorted by name and filtered by `label`."""
    try:
        # A full store serves reads but rejects new heartbeats, so live nodes would be missing from the list.
        await store.check_writable(RESULT_PREFIX)
    except StoreUnavailable as error:
        raise StoreUnavailable(f"the nodes of {service} cannot be listed: {error}") from error

    nodes: dict[str, Node] = {}
    heartbeats = await store.heartbeats(prune=False)
    beats = [beat for beat in heartbeats if service in beat.services]
    for beat in sorted(beats, key=lambda beat: (beat.node, beat.cpu, beat.memory_mb)):
        labels = {*nodes.get(beat.node, Node(beat.node)).labels, *beat.labels}
        nodes[beat.node] = Node(
            name=beat.node,
            labels=tuple(sorted(labels)),
            cpu=beat.cpu or None,
            memory_mb=beat.memory_mb or None,
            is_site=beat.uplink is not None,
        )

    for name, node in nodes.items():
        provided = {(device.kind, device.name) for beat in beats if beat.node == name for device in beat.devices}
        if provided:  # The workers of other services may use the same devices.
            usage = sum_devices(device for beat in heartbeats if beat.node == name for device in beat.devices)
            nodes[name] = replace(node, devices=tuple(each for each in usage if (each.kind, each.name) in provided))

    sites = await store.sites.read()
    for site in sites.values():
        if service in site.runs:
            node = nodes.get(site.name, Node(site.name, is_site=True, is_online=False))
            nodes[site.name] = replace(node, labels=tuple(sorted(site.labels)))
    # A task cannot combine the devices of several workers.
    equipped = {beat.node for beat in beats if label and implies_label(beat.devices, label)}
    return [node for name, node in sorted(nodes.items()) if name in equipped or label in (None, name, *node.labels)]
