"""Flows: tasks that run one after the other or side by side, and hand their results on.

In the order of a flow's life: `define` (`chain`, `gather`), `typecheck`, `submit`, `advance` (publish the steps
whose turn it is), `results`, `handle`. The rules are in the store, see `store/flows.py`.
"""
