"""A Celery application without a result backend. Its tasks write to the ledger."""

from app import record
from celery import Celery

app = Celery("legacy", broker="fogactors://")
app.conf.beat_schedule = {"beat": {"task": "note", "schedule": 2, "args": ["Celery schedule"]}}


@app.task(name="note")
def note(text: str) -> None:
    record(text)


@app.task(name="shout")
def shout(text: str) -> str:
    return text.upper()
