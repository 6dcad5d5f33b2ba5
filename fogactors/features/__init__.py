"""The composition root, which attaches the feature packages to the task kernel.

`worker` lists the components that features add to workers and reapers, and `client` lists those that every process
needs. `access` lists the features' Redis permissions, and `lua/_hooks.lua` includes their hooks in the scripts that
store results. To add or remove a feature, change these lists and the public names in `fogactors/__init__.py` and
`fogactors/telemetry.py`.
"""
