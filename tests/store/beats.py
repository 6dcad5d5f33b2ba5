"""Write one heartbeat, as the heartbeat thread does."""

from fogactors.messages import Beat
from fogactors.store import Coord


def write_beat(coord: Coord, beat: Beat, ttl_s: float) -> None:
    writer = coord.beat_writer()
    try:
        writer.write(beat, ttl_s)
    finally:
        writer.close()


def write_broker_beat(coord: Coord, node: str, ttl_s: float) -> None:
    writer = coord.beat_writer()
    try:
        writer.broker_beat(node, ttl_s)
    finally:
        writer.close()
