"""Limits on how tasks run across all workers: concurrency (`at_once`), rate (`rate`) and uniqueness (`unique`).

`limiter` defines the executor hooks that acquire permits, and `store` defines their store operations. `unique` and
`unique_store` do the same for unique tasks. The options themselves are parsed in `fogactors.tasks.task`.
"""
