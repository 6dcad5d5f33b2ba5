"""A small RabbitMQ node that has the management plugin and listens only on loopback."""

import base64
import http.client
import json
import secrets
from collections.abc import Mapping
from functools import partial
from pathlib import Path
from urllib.parse import quote

import aiormq
import anyio

from tests.services.errors import ServiceFailed
from tests.services.releases import rabbitmq_release
from tests.services.routes import HOME
from tests.services.server import Server

VHOST = "/fog"
_ADMIN = "fogadmin"
_PROBE_S = 5
_API_S = 30
_NOTHING = "^$"  # A permission pattern that matches only the empty name.

# Use two schedulers and no busy waiting, because the node shares a small machine with the tests.
_ERLANG = "+S 2:2 +sbwt none +sbwtdcpu none +sbwtdio none -kernel inet_dist_use_interface {127,0,0,1}"
_ADVANCED = """[
  {{rabbit, [
    {{dead_letter_worker_consumer_prefetch, {prefetch}}},
    {{dead_letter_worker_publisher_confirm_timeout, {confirm_timeout_ms}}},
    {{channel_tick_interval, {channel_tick_ms}}}
  ]}}
].
"""
_TICK_MS = 60_000
_FAST_TICK_MS = 500


class RabbitMQ(Server):
    """A RabbitMQ server, version "4.3" or "4.0", with the virtual host /fog and an administrator.

    The dead letter arguments set the advanced.config values that fogactors needs in production.

    Args:
        consumer_timeout_ms: How long any delivery may stay unacknowledged. `None` uses RabbitMQ's default of 30
            minutes. RabbitMQ 4.0 checks the timeout once a minute, or twice a second if this argument is set.
        settings: Entries that extend or override the default rabbitmq.conf.
        advanced: Text that replaces the default advanced.config.
        plugins: Plugins to enable in addition to the management plugin.
    """

    def __init__(
        self,
        version: str = "4.3",
        *,
        consumer_timeout_ms: int | None = None,
        poll_interval_ms: int = 1000,
        dead_letter_prefetch: int = 1000,
        dead_letter_confirm_timeout_ms: int = 5000,
        settings: Mapping[str, str] | None = None,
        advanced: str | None = None,
        plugins: tuple[str, ...] = (),
        kept: bool = False,
    ) -> None:
        super().__init__(rabbitmq_release(version), kept=kept)
        self.password = secrets.token_urlsafe(16)
        self._cookie = secrets.token_urlsafe(16)
        ours = _ADVANCED.format(
            prefetch=dead_letter_prefetch,
            confirm_timeout_ms=dead_letter_confirm_timeout_ms,
            channel_tick_ms=_TICK_MS if consumer_timeout_ms is None else _FAST_TICK_MS,
        )
        self._advanced = ours if advanced is None else advanced
        self._plugins = ("rabbitmq_management", *plugins)
        self._settings = {
            "log.file.level": "info",
            "disk_free_limit.absolute": "50MB",
            "vm_memory_high_watermark.absolute": "1GiB",
            "raft.adaptive_failure_detector.poll_interval": str(poll_interval_ms),
        }
        if consumer_timeout_ms is not None:
            self._settings["consumer_timeout"] = str(consumer_timeout_ms)
        if "vm_memory_high_watermark.relative" in (settings or {}):
            del self._settings["vm_memory_high_watermark.absolute"]  # The absolute limit would take precedence.
        self._settings.update(settings or {})

    @property
    def amqp_url(self) -> str:
        """The URL for the administrator, who has full permissions in /fog."""
        return self.amqp_url_for(_ADMIN, self.password)

    def amqp_url_for(self, user: str, password: str, vhost: str = VHOST) -> str:
        return f"amqp://{quote(user, safe='')}:{quote(password, safe='')}@127.0.0.1:{self.port}/{quote(vhost, safe='')}"

    @property
    def management_url(self) -> str:
        """The root URL of the management UI, with the administrator's credentials. The API is under /api."""
        return f"http://{_ADMIN}:{self.password}@127.0.0.1:{self.management_port}"

    @property
    def management_port(self) -> int:
        return self._base_port + 1

    @property
    def node_name(self) -> str:
        return f"fog-{self.port}@localhost"

    @property
    def log_path(self) -> Path:
        return self.home / "log" / "rabbit.log"

    async def ctl(self, *arguments: str, timeout: float = 60) -> str:
        """Run rabbitmqctl, which takes a second or two. Raise `ServiceFailed` with its output, or `TimeoutError`."""
        return await self.run_inside("rabbitmqctl", "--quiet", *arguments, timeout=timeout)

    async def flush_declarations(self) -> None:
        """Flush the node's list of quorum queues to disk, which otherwise takes up to a second.

        A queue declared less than a second before `kill9` loses its confirmed messages. RabbitMQ 4.0.5 and 4.3.6 write
        names.dets with a delay, and skip the log of any queue that it does not list.
        """
        await self.ctl("eval", "[ok = dets:sync(Table) || Table <- dets:all()].")

    async def api(self, method: str, path: str, body: object = None) -> object:
        """Call the management API at `path`, such as "/api/overview". Raise `ServiceFailed` on an error response."""
        return await anyio.to_thread.run_sync(partial(self._call, method, path, body))

    async def add_user(
        self,
        name: str,
        *,
        configure: str = _NOTHING,
        write: str = _NOTHING,
        read: str = _NOTHING,
        tags: str = "",
        vhost: str = VHOST,
    ) -> str:
        """Create a user in `vhost` and return its AMQP URL. Permissions are regular expressions; anchor them."""
        password = secrets.token_urlsafe(12)
        await self.api("PUT", f"/api/users/{quote(name, safe='')}", {"password": password, "tags": tags})
        permissions = {"configure": configure, "write": write, "read": read}
        await self.api("PUT", f"/api/permissions/{quote(vhost, safe='')}/{quote(name, safe='')}", permissions)
        return self.amqp_url_for(name, password, vhost)

    def environment(self) -> dict[str, str]:
        port = self.port
        return {
            "ERL_EPMD_PORT": str(port + 3),
            "ERL_EPMD_ADDRESS": "127.0.0.1",
            "RABBITMQ_NODENAME": self.node_name,
            "RABBITMQ_DIST_PORT": str(port + 2),
            "RABBITMQ_CTL_DIST_PORT_MIN": str(port + 4),
            "RABBITMQ_CTL_DIST_PORT_MAX": str(port + 8),
            "RABBITMQ_CONF_ENV_FILE": f"{HOME}/none",  # Prevents the package's file from being read.
            "RABBITMQ_CONFIG_FILE": f"{HOME}/rabbitmq.conf",
            "RABBITMQ_ADVANCED_CONFIG_FILE": f"{HOME}/advanced.config",
            "RABBITMQ_ENABLED_PLUGINS_FILE": f"{HOME}/enabled_plugins",
            "RABBITMQ_MNESIA_BASE": f"{HOME}/data",
            "RABBITMQ_LOG_BASE": f"{HOME}/log",
            "RABBITMQ_LOGS": f"{HOME}/log/rabbit.log",
            # This makes the start script exec the Erlang VM, so the recorded PID is the VM's. Otherwise, the script
            # remains as a parent process and shuts the node down when the script itself is stopped.
            "RABBITMQ_ALLOW_INPUT": "true",
            "RABBITMQ_SERVER_ADDITIONAL_ERL_ARGS": f"{_ERLANG} -noinput",
            "RABBITMQ_CTL_ERL_ARGS": _ERLANG,  # With busy waiting, commands time out on a loaded machine.
        }

    def program(self) -> list[str]:
        return ["rabbitmq-server"]

    def write_configuration(self) -> None:
        settings = {
            "listeners.tcp.1": f"127.0.0.1:{self.port}",
            "management.tcp.ip": "127.0.0.1",
            "management.tcp.port": str(self.management_port),
            "default_vhost": VHOST,
            "default_user": _ADMIN,
            "default_pass": self.password,
            "default_user_tags.administrator": "true",
            **self._settings,
        }
        lines = "".join(f"{key} = {value}\n" for key, value in settings.items())
        (self.home / "rabbitmq.conf").write_text(lines, encoding="utf-8")
        (self.home / "advanced.config").write_text(self._advanced, encoding="ascii")
        (self.home / "enabled_plugins").write_text(f"[{','.join(self._plugins)}].\n", encoding="ascii")
        cookie = self.home / ".erlang.cookie"
        cookie.write_text(self._cookie, encoding="ascii")
        cookie.chmod(0o400)  # Erlang rejects a cookie that other users can read.
        for name in ("data", "log"):
            (self.home / name).mkdir()

    async def probe(self) -> str | None:
        # The port opens before the node finishes booting, and management calls fail until then. Reading `running` is
        # equivalent to `rabbitmq-diagnostics check_running`, but takes milliseconds instead of a second. The AMQP
        # handshake verifies that /fog is available.
        try:
            node = await self.api("GET", f"/api/nodes/{self.node_name}")
            if not (isinstance(node, dict) and node.get("running")):
                return None
            with anyio.fail_after(_PROBE_S):
                connection = await aiormq.connect(self.amqp_url)
                version = str(connection.server_properties["version"])
                await connection.close()
        except OSError, TimeoutError, http.client.HTTPException, ServiceFailed, aiormq.AMQPError:
            return None
        return version

    def variables(self) -> dict[str, str]:
        urls = {"FOGACTORS_TEST_AMQP_URL": self.amqp_url, "FOGACTORS_TEST_MANAGEMENT_URL": self.management_url}
        return urls | {"FOGACTORS_TEST_RABBITMQ": self.release.version}

    def _call(self, method: str, path: str, body: object) -> object:
        token = base64.b64encode(f"{_ADMIN}:{self.password}".encode()).decode()
        headers = {"Authorization": f"Basic {token}", "Content-Type": "application/json"}
        connection = http.client.HTTPConnection("127.0.0.1", self.management_port, timeout=_API_S)
        try:
            connection.request(method, path, None if body is None else json.dumps(body), headers)
            response = connection.getresponse()
            text = response.read().decode()
        finally:
            connection.close()
        if response.status >= 400:
            raise ServiceFailed(f"{method} {path}: {response.status} {text}")
        return json.loads(text) if text else None
