"""Flows: tasks that run in sequence or in parallel and pass their results to later steps.

A flow passes through the modules in this order: `define` (`chain`, `gather` and `on_error`), `typecheck`, `submit`,
`advance` (which publishes the steps that are ready), `results` and `handle`. A flow that a step returns passes through
`returned` instead of `submit`. The state transitions are in `store` and its scripts.

`hooks` attaches flows to the executor, and `tracking` attaches them to clients. `repairer` and `loss` handle the flows
that a crash or a data loss has interrupted. `reports` reads flows for the CLI and the console.
"""
