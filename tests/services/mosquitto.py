"""A Mosquitto MQTT broker that listens on loopback."""

import re
from pathlib import Path

from tests.services.releases import MOSQUITTO
from tests.services.routes import HOME
from tests.services.server import Server


class Mosquitto(Server):
    """An MQTT broker that accepts anonymous clients. Only the tests that need one start it.

    Args:
        settings: Additional lines for mosquitto.conf.
        logs_packets: Whether the log lists every packet.
    """

    def __init__(self, *settings: str, logs_packets: bool = True) -> None:
        super().__init__(MOSQUITTO)
        self._settings = settings
        if logs_packets:
            self._settings += ("log_type all",)

    @property
    def url(self) -> str:
        return f"mqtt://127.0.0.1:{self.port}"

    @property
    def log_path(self) -> Path:
        return self.home.parent / "console.log"

    def environment(self) -> dict[str, str]:
        return {}

    def program(self) -> list[str]:
        return ["mosquitto", "-c", f"{HOME}/mosquitto.conf"]

    def write_configuration(self) -> None:
        # `user root` keeps the current user. By default, root switches to an account that the host may not have.
        lines = (f"listener {self.port} 127.0.0.1", "allow_anonymous true", "user root", *self._settings)
        (self.home / "mosquitto.conf").write_text("".join(f"{line}\n" for line in lines), encoding="ascii")

    async def probe(self) -> str | None:
        running = re.search(r"mosquitto version (\S+) running", self.log_path.read_text())
        return running[1] if running else None

    def variables(self) -> dict[str, str]:
        return {"MQTT_PORT": str(self.port)}
