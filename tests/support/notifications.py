"""The notifications with which the store announces results."""

from fogactors.wire.ids import notification_of


def token(task_id: str) -> str:
    """Return the text that stands for a task in a notification."""
    return notification_of(task_id)[1]
