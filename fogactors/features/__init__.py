"""The composition root, which attaches the feature packages to the task kernel.

`worker` lists the features' parts of workers and reapers, `client` the parts that every process needs, `access` their
Redis permissions, and `lua/_hooks.lua` their parts of the scripts that store results. To add or remove a feature,
change these lists and the public names in `fogactors/__init__.py` and `fogactors/telemetry.py`.
"""
