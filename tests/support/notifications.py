"""The notifications with which the store announces results."""

from msgspec import json

from fogactors.store.results import ResultsReady
from fogactors.wire.ids import notification_of


def token(task_id: str) -> str:
    """Return the text that stands for a task in a notification."""
    return notification_of(task_id)[1]


def ready(task_id: str) -> str:
    """Return the notification that announces one task's result."""
    return json.encode(ResultsReady([token(task_id)])).decode()


def tokens_in(payload: str) -> list[str]:
    return json.decode(payload, type=ResultsReady).tokens
