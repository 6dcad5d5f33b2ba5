"""The executor of one tier: it runs the tasks that the broker delivers.

The way of a task, in the order of `actor.py`:

| step | where |
|---|---|
| the broker delivers it | `intake.py`, `Intake` |
| can it run here, and at once? | `TierExecutor._admit`, `admission.py` |
| it waits for its turn and its share of the tier | `run_queue.py`, `policy.py` |
| if it has a limit, it asks for a permit | `TierExecutor._run_limited`, `limiter.py` |
| its function runs | `TierExecutor._run`, `attempt.py` |
| its result is stored with all that end meanwhile, then acked | `TierExecutor._record_results`, `settle.py` |

What cannot go straight on leaves this way: `_reject` (no task, or none for this executor), `_look_up` (it may have run
before, or comes early), `_settle` with an outcome other than success (a retry, a dead letter, a hand back).
"""
