"""The message codec, and a declarative description of the broker's exchanges and queues."""

from fogactors.wire.codec import JSON, MSGPACK, decode, encode
from fogactors.wire.topology import (
    Binding,
    Exchange,
    Policy,
    Queue,
    Topology,
    fog_topology,
    retry_exchange,
    task_key,
    task_queue,
)

__all__ = [
    "JSON",
    "MSGPACK",
    "decode",
    "encode",
    "Binding",
    "Exchange",
    "Policy",
    "Queue",
    "Topology",
    "fog_topology",
    "retry_exchange",
    "task_key",
    "task_queue",
]
