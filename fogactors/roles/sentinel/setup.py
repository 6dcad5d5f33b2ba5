"""Configures the cluster: virtual host, users, permissions, policies, topology, feature flags.

The holder of the master lease does it, and every step may be repeated. Users come first, as soon as the cluster is up,
so that clients can log in. Queues wait until all nodes run, because a queue that is declared while a node is missing
has no replica there. They are declared again each time that the cluster becomes whole.
"""

from __future__ import annotations

import json
from pathlib import Path
from typing import Final

from fogactors.cluster.data import DataError, private_file
from fogactors.roles.sentinel.state import SentinelActor, SentinelState, SetupDone
from fogactors.wire.access import TAG

DEFAULT_USER: Final = "guest"
"""RabbitMQ's own user, whose password is public."""
DEFINITIONS: Final = ".fog-definitions.json"
LATE_S: Final = 60.0
"""Seconds for which the queues wait until all nodes run: a node may be missing for a week."""


class ClusterSetup(SentinelActor):
    """Configures the cluster while our node holds the master lease. A new incarnation does all of it again."""

    def __init__(self, state: SentinelState) -> None:
        super().__init__(state)
        self._users_done = False
        self._cluster_done = False
        self._queues_done = False
        self._since = 0.0

    async def _tick(self) -> float:
        state = self._state
        if not state.is_complete:
            self._cluster_done = False
        if not state.settled or state.master is None:
            self._users_done = self._queues_done = False
            return float("inf")
        if not self._users_done:
            self._since = self.ctx.now()
            await self._import(queues=False)
            await self._remove_users()
            self._users_done = True
            state.fresh = False
            state.notify_changed()
            self._emit_done("users, permissions and policies")
        if state.is_complete and not self._cluster_done:
            await self._import(queues=True)
            await state.ctl.enable_feature_flags()
            await state.ctl.rebalance()
            self._cluster_done = self._queues_done = True
            self._emit_done("topology, feature flags; leaders are balanced")
        elif not self._queues_done and self.ctx.now() - self._since >= LATE_S:
            await self._import(queues=True)
            self._queues_done = True
            self._emit_done("topology, without the nodes that are missing")
        return float("inf") if self._queues_done else max(0.1, self._since + LATE_S - self.ctx.now())

    async def _remove_users(self) -> None:
        """Remove RabbitMQ's own user, and users that we made and that are no longer in `[users]`: their old passwords
        would stay valid. If `[users]` is empty, ours are kept."""
        ours = {user["name"] for user in self._state.definitions(False)["users"]}
        removed: list[str] = []
        for name, tags in sorted((await self._state.ctl.users()).items()):
            if TAG in tags and ours and name not in ours:
                removed.append(name)
            elif name != DEFAULT_USER:
                continue
            await self._state.ctl.delete_user(name)
        if removed:
            self._emit_done(f"users removed that are not in [users]: {', '.join(removed)}")

    async def _import(self, *, queues: bool) -> None:
        """Import the definitions from a file that only the server's account can read. It contains password hashes, so
        it is removed afterwards."""
        file = Path(self._state.config.data_dir) / DEFINITIONS
        try:
            private_file(file, json.dumps(self._state.definitions(queues)))
            await self._state.ctl.import_definitions(file)
        except OSError as error:
            raise DataError(f"[cluster] data_dir: {error}") from error
        finally:
            file.unlink(missing_ok=True)

    def _emit_done(self, step: str) -> None:
        self.ctx.emit(SetupDone(at=self._state.now(), broker=self._state.node, step=step))
