"""A Celery application, which the center's worker runs alongside its services."""

from celery import Celery

from bench.soak.app import note
from bench.soak.ledger import digest

app = Celery("soak", broker="fogactors://")


@app.task(name="legacy", acks_late=True, reject_on_worker_lost=True, ignore_result=True)
def legacy(op: str, data: str) -> None:
    note(op, "legacy", digest(bytes.fromhex(data)))
