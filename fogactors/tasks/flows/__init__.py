"""Flows: tasks that run in sequence or in parallel and pass their results to later steps.

A flow passes through the modules in this order: `define` (`chain` and `gather`), `typecheck`, `submit`, `advance`
(which publishes the steps that are ready), `results` and `handle`. The state transitions are in `store/flows.py`.
"""
