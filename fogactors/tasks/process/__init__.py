"""Child processes for tasks that must be killable."""

RECYCLE_AFTER = 200
"""The default number of tasks after which a process is replaced."""
START_TIMEOUT_S = 20.0
"""The default time that a process has to start and import its modules."""
