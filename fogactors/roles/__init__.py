"""Node roles. Each role is a supervision tree. `fogactors run <role>` runs one role; `fogactors up` runs several.

| Role | Main actor | Module | Purpose |
|---|---|---|---|
| `node-sentinel` | `NodeSentinel` | `sentinel.actor` | Runs one RabbitMQ node, and forms and repairs the cluster |
| `heartbeat` | `HeartbeatActor` | `heartbeat` | Reports the liveness and load of a process |
| `tier-executor` | `TierExecutor` | `fogactors.tasks.executor.actor` | Runs tasks by priority within its capacity |
| `dlq-reaper` | `DLQReaper` | `dlq.reaper` | Keeps dead letters, and records results after a store outage |
| `metrics-sink` | `MetricsSink` | `metrics.sink` | Serves the metrics of the other roles to Prometheus |

Start reading at `registry`, which combines the roles' trees, and then at `heartbeat`, the simplest role. `cluster` has
the RabbitMQ operations and the decisions of `NodeSentinel`.
"""
