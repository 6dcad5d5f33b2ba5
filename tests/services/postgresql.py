"""A PostgreSQL server that listens on loopback, for tests of applications that use a database."""

import secrets
import signal
from pathlib import Path

from tests.services.errors import ServiceFailed
from tests.services.releases import POSTGRESQL
from tests.services.routes import HOME
from tests.services.server import Server

# PostgreSQL does not run as root. The entry point of the official image switches users and creates the data directory.
# A conda-forge package is installed where only root can read it, so it runs in a user namespace that renames root.
_START = """
set -e
if command -v docker-entrypoint.sh >/dev/null; then exec docker-entrypoint.sh postgres "$@"; fi
renamed="unshare --user --map-user=nobody --"
if [ ! -d "$PGDATA" ]; then
    $renamed initdb --username=postgres --pwfile="$POSTGRES_PASSWORD_FILE" --auth=scram-sha-256 --no-sync
fi
exec $renamed postgres -c unix_socket_directories= "$@"
"""


class PostgreSQL(Server):
    """A password-protected PostgreSQL server. Only the tests that need one start it."""

    stop_signal = signal.SIGINT  # After SIGTERM, the server would wait for its clients to disconnect.

    def __init__(self) -> None:
        super().__init__(POSTGRESQL)
        self.password = secrets.token_urlsafe(16)

    @property
    def log_path(self) -> Path:
        return self.home.parent / "console.log"

    def environment(self) -> dict[str, str]:
        return {"PGDATA": f"{HOME}/data", "POSTGRES_PASSWORD_FILE": f"{HOME}/password", **self.variables()}

    def program(self) -> list[str]:
        return ["sh", "-c", _START, "postgres", "-c", "listen_addresses=127.0.0.1", "-c", "fsync=off"]

    def write_configuration(self) -> None:
        self.home.chmod(0o755)  # The image's user must be able to enter it. The parent directory is private.
        (self.home / "password").write_text(self.password, encoding="ascii")

    async def query(self, sql: str, database: str = "postgres") -> str:
        """Run an SQL statement and return its rows, one per line. Raise `ServiceFailed` if it fails."""
        return (await self.run_inside("psql", "-XAtq", "--dbname", database, "--command", sql)).strip()

    async def probe(self) -> str | None:
        try:
            return (await self.query("SHOW server_version")).split()[0]
        except ServiceFailed:
            return None

    def variables(self) -> dict[str, str]:
        """Return the environment variables from which libpq reads the superuser's connection parameters."""
        return {"PGHOST": "127.0.0.1", "PGPORT": str(self.port), "PGUSER": "postgres", "PGPASSWORD": self.password}
