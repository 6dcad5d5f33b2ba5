"""Steps, which store a task's intermediate results so that later attempts can skip the work that is already done.

`context` defines the API, and `step` runs one step. `hooks` is the executor's client for the operations in `store`.
"""
