"""The servers of `fogactors up`, `memory://` URLs and the test kit, which replace RabbitMQ and Redis on one machine.

| Module | Purpose |
|---|---|
| `broker` | A message broker that behaves like RabbitMQ. Start reading at `broker.broker`. |
| `store` | A subset of Redis that runs the same Lua scripts |
| `journal` | The SQLite database in which both servers persist their data |
| `storeless` | A placeholder for task queues that run without a store |
"""
