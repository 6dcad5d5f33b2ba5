"""The task engine: define, submit, run and settle tasks.

This module exports nothing. Worker processes import `fogactors.tasks.task` through their task modules, and should not
have to load the event loop and the broker client, which they never use.
"""
