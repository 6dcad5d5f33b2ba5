"""The task engine: define, submit, run and settle tasks.

This module deliberately exports nothing. Worker processes import it indirectly through `fogactors.tasks.task`, and
exports would force them to load the event loop and the broker client, which they never use.
"""
