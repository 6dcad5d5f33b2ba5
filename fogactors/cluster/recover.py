"""Makes a node that has kept its data a cluster of its own, after the data of a majority was lost for good.

RabbitMQ has no single command for it. Raft groups without a majority are shrunk to their local replica: the metadata
store (Khepri), each quorum queue, and the coordinator of streams. RabbitMQ's developers provide functions for this,
which only `rabbitmqctl eval` can call. Mnesia, the metadata store of 4.0 and 4.1, has to load what it has, and then to
forget the other nodes. Every step may be repeated.

Streams keep their lost replicas. When the first node joins again, blank, the coordinator has a majority of stopped
replicas and makes the one with the most messages the leader. To delete the lost replicas instead would stop a stream
for good if its leader was on the remaining node (https://github.com/rabbitmq/rabbitmq-server/issues/16822).
"""

from __future__ import annotations

from typing import Final

import anyio

from fogactors.cluster.ctl import Ctl, CtlFailed
from fogactors.cluster.server import ServerProcess

UP_S: Final = 120.0
POLL_S: Final = 1.0
_QUEUES: Final = "ok = rabbit_quorum_queue:force_all_queues_shrink_member_to_current_member()."
_STREAMS: Final = """
case whereis(rabbit_stream_coordinator) of
    undefined -> ok;
    _ -> ra_server_proc:force_shrink_members_to_current_member({rabbit_stream_coordinator, node()})
end."""
# Not `rabbitmqctl forget_cluster_node`, which deletes the lost replicas of streams as well.
_OTHERS: Final = (
    "[ok = rabbit_db_cluster:forget_member(Node, false) || Node <- rabbit_nodes:list_members() -- [node()]]."
)


async def recover(ctl: Ctl, server: ServerProcess, *, khepri: bool) -> None:
    """Give up all other members, with everything that only they had. Raises `CtlFailed`, `OSError`."""
    if khepri:
        await server.start()
        await _until_done(ctl, "force_standalone_khepri_boot")
    else:
        await server.stop(UP_S)  # without a majority it has paused, and would not load its data
        await ctl.run("rabbitmqctl", "force_boot")
        await server.start()
    await _until_done(ctl, "await_startup")
    await ctl.run("rabbitmqctl", "eval", _QUEUES, timeout=UP_S)
    await ctl.run("rabbitmqctl", "eval", _STREAMS)
    if not khepri:
        await ctl.run("rabbitmqctl", "eval", _OTHERS)


async def _until_done(ctl: Ctl, *words: str) -> None:
    """Repeat a command while the node is about to come up."""
    with anyio.move_on_after(UP_S):
        while True:
            try:
                await ctl.run("rabbitmqctl", *words)
                return
            except CtlFailed:
                await anyio.sleep(POLL_S)
    await ctl.run("rabbitmqctl", *words)
