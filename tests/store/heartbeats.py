"""Write one heartbeat, as the heartbeat thread does."""

from fogactors.messages import Heartbeat
from fogactors.store import Store


def write_beat(store: Store, beat: Heartbeat, ttl_s: float) -> None:
    writer = store.heartbeat_writer()
    try:
        writer.write(beat, ttl_s)
    finally:
        writer.close()


def write_broker_beat(store: Store, node: str, ttl_s: float) -> None:
    writer = store.heartbeat_writer()
    try:
        writer.broker_heartbeat(node, ttl_s)
    finally:
        writer.close()
