"""Obsolete settings that the loader still accepts. Each is identified by its dotted key, `table.key`."""

from typing import Final

RENAMED: Final = {
    "coord.url": "store.url",
    "coord.result_ttl_s": "store.result_ttl_s",
    "coord.result_inline_bytes": "store.result_inline_bytes",
    "coord.idempotency_ttl_s": "store.idempotency_ttl_s",
    "coord.step_ttl_s": "store.step_ttl_s",
    "tasks.process_start_s": "tasks.process_start_timeout_s",
    "history.keep_s": "history.retention_s",
    "cluster.boot_s": "cluster.boot_timeout_s",
    "cluster.watch_s": "cluster.watch_interval_s",
    "cluster.stop_s": "cluster.stop_timeout_s",
    "shutdown.budget_s": "shutdown.timeout_s",
}
"""A mapping from old keys to their current names. Both names work in the file and in the environment."""

REMOVED: Final = (
    "bus.reconnect_max_s",
    "executor.guarantee_every",
    "executor.help_after_s",
    "executor.help_grace_s",
    "executor.look_ahead",
    "supervision.intensity",
    "supervision.period_s",
    "supervision.backoff_first_s",
    "supervision.backoff_max_s",
    "supervision.mailbox",
    "cluster.server",
    "cluster.redis_wait_s",
    "cluster.master_wait_s",
    "cluster.reach_tries",
    "cluster.reach_every_s",
    "cluster.forgotten_s",
    "cluster.stop_drain_s",
)
"""Settings that have been removed.

Setting one causes a warning rather than an error, because many configuration files are copies of an old sample file.
"""

OBSOLETE: Final = (*RENAMED, *REMOVED)
