"""A mixed workload on real workers, RabbitMQ and Redis, under seeded process and network faults.

`app.py` defines the tasks, `workload.py` submits them, and `faults.py` injects the faults. All three append to the
ledger in `ledger.py`, which `checks.py` compares with the guarantees. A seed determines the operations and the faults,
but not how they interleave.
"""
