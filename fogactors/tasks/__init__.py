"""The task kernel: define, submit, run and settle tasks. It imports no feature; see `fogactors.features`.

This module deliberately exports nothing. Child processes import it indirectly through `fogactors.tasks.task`, and
exports would force them to load the event loop and the broker client, which they never use.
"""
