"""A Mosquitto MQTT broker that listens on loopback."""

import re
from pathlib import Path

from tests.services.releases import MOSQUITTO
from tests.services.routes import HOME
from tests.services.server import Server


class Mosquitto(Server):
    """An MQTT broker that accepts anonymous clients and logs every packet. Only the tests that need one start it."""

    def __init__(self) -> None:
        super().__init__(MOSQUITTO)

    @property
    def log_path(self) -> Path:
        return self.home.parent / "console.log"

    def environment(self) -> dict[str, str]:
        return {}

    def program(self) -> list[str]:
        return ["mosquitto", "-v", "-c", f"{HOME}/mosquitto.conf"]

    def write_configuration(self) -> None:
        # `user root` keeps the current user. By default, root switches to an account that the host may not have.
        text = f"listener {self.port} 127.0.0.1\nallow_anonymous true\nuser root\n"
        (self.home / "mosquitto.conf").write_text(text, encoding="ascii")

    async def publish(self, topic: str, payload: str) -> None:
        """Publish a message with QoS 1. Raise `ServiceFailed` if that fails."""
        address = ("-h", "127.0.0.1", "-p", str(self.port))
        await self.run_inside("mosquitto_pub", *address, "-q", "1", "-t", topic, "-m", payload)

    async def probe(self) -> str | None:
        running = re.search(r"mosquitto version (\S+) running", self.log_path.read_text())
        return running[1] if running else None

    def variables(self) -> dict[str, str]:
        return {"MQTT_PORT": str(self.port)}
