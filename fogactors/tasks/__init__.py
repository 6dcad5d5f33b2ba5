"""The task kernel: define, submit, run and settle tasks. It imports no feature; see `fogactors.features`.

Start reading at `task`, which defines a task. `client` submits it, `executor` runs it, and `process` provides child
processes. `payloads` carries large values and files, and `logs` converts telemetry events to log records.

This module deliberately exports nothing. Child processes import it indirectly through `fogactors.tasks.task`, and
exports would force them to load the event loop and the broker client, which they never use.
"""
