"""A source that routes MQTT messages to tasks, events and durable actors. This package requires the `mqtt` extra.

A message passes through these modules. Start reading at `source`, which is the public API.

1. `connection` receives it from the broker that `address` describes.
2. `subscriber` finds its `routes`, using `topics`.
3. `intake` converts it with `decoding`, and adds it to a batch.
4. `sending` passes the batch to one of the `targets`, and retries during an outage.
5. `window` acknowledges it once the work of all its routes is durable.
"""

from fogactors.contrib.mqtt.decoding import MqttMessage
from fogactors.contrib.mqtt.source import MqttSource

__all__ = ["MqttMessage", "MqttSource"]
