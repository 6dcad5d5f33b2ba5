"""A Redis server that listens on loopback and persists writes to an append-only file."""

import secrets
import shutil
from collections.abc import Mapping
from pathlib import Path
from urllib.parse import quote

import redis.asyncio
from redis.asyncio.retry import Retry
from redis.backoff import NoBackoff
from redis.exceptions import RedisError

from tests.services.releases import Release, store_release
from tests.services.routes import HOME
from tests.services.server import Server

_PROBE_S = 5
_REPAIR = Path(__file__).parents[2] / "images/redis/repair"
"""The script that the Redis image runs before each start."""


class RedisServer(Server):
    """A password-protected Redis or Valkey server. `release` defaults to the one that `FOGACTORS_TEST_STORE` selects.

    `config` overrides the default redis.conf directives, for example ``{"maxmemory": "8mb"}``. `users` maps ACL
    usernames to their rules, for example ``{"fog": "on >secret ~fog:* &fog:* +@all"}``.
    """

    def __init__(
        self,
        *,
        config: Mapping[str, str] | None = None,
        users: Mapping[str, str] | None = None,
        release: Release | None = None,
        kept: bool = False,
    ) -> None:
        super().__init__(release or store_release(), kept=kept)
        self.password = secrets.token_urlsafe(16)
        self._config = dict(config or {})
        self._users = dict(users or {})

    @property
    def url(self) -> str:
        """The URL for the default user, which has full permissions."""
        return self.url_for("", self.password)

    def url_for(self, user: str, password: str) -> str:
        return f"redis://{quote(user, safe='')}:{quote(password, safe='')}@127.0.0.1:{self.port}/0"

    @property
    def log_path(self) -> Path:
        return self.home / "redis.log"

    def environment(self) -> dict[str, str]:
        return {}

    def program(self) -> list[str]:
        return ["sh", "-c", f"sh {HOME}/repair {HOME} && exec redis-server {HOME}/redis.conf"]

    def write_configuration(self) -> None:
        shutil.copy(_REPAIR, self.home)
        directives = {
            "bind": "127.0.0.1",
            "port": str(self.port),
            "dir": HOME,
            "logfile": f"{HOME}/redis.log",
            "requirepass": self.password,
            "appendonly": "yes",
            "save": '""',
            "maxmemory-policy": "noeviction",
            **self._config,
        }
        lines = [f"{name} {value}" for name, value in directives.items()]
        lines += [f"user {name} {rules}" for name, rules in self._users.items()]
        path = self.home / "redis.conf"
        path.write_text("\n".join(lines) + "\n", encoding="utf-8")
        path.chmod(0o600)

    async def probe(self) -> str | None:
        # The caller retries, so the client must not.
        client = redis.asyncio.from_url(
            self.url, username="default", retry=Retry(NoBackoff(), 0), socket_timeout=_PROBE_S
        )
        try:
            await client.ping()  # Unlike INFO, this fails while Redis is loading its data.
            info = await client.info("server")
        except RedisError, OSError:
            return None
        finally:
            await client.aclose()
        return info.get("valkey_version") or info["redis_version"]

    def variables(self) -> dict[str, str]:
        return {"FOGACTORS_TEST_REDIS_URL": self.url}
