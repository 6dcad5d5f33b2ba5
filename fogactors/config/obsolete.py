"""Settings from earlier versions that the loader still accepts, as `table.key`."""

from typing import Final

RENAMED: Final = {
    "coord.url": "store.url",
    "coord.result_ttl_s": "store.result_ttl_s",
    "coord.result_inline_bytes": "store.result_inline_bytes",
    "coord.idempotency_ttl_s": "store.idempotency_ttl_s",
    "coord.step_ttl_s": "store.step_ttl_s",
}
"""The current key for each old key. Both work, in the file and in the environment."""
