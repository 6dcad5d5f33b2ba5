"""The embedded store, which is used by `fogactors up`, `memory://` URLs and the test kit.

It implements a subset of Redis and runs the same Lua scripts, so it contains no logic that is specific to tasks.

| Module | Purpose |
|---|---|
| `data` | Keys, their expiry and their journal records |
| `commands` | The Redis commands |
| `lua` | The script sandbox |
| `keyspace` | Atomic requests, durable replies, notifications and fault switches |
| `local` | The transport for clients in the same process |
| `protocol`, `server`, `remote` | The transport for other processes, on the port of the embedded broker |
"""
