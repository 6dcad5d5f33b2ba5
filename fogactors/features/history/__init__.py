"""Searches of the task history, which `fogactors.tasks.history` writes.

Start reading at `search`, which `Service.find_tasks` and the `fogactors task` commands share. The console uses `index`.
"""
