"""Back up and restore an embedded keyspace while it is running."""

from collections.abc import Callable

from fogactors.testing.store import KitKeyspace


def backup(keyspace: KitKeyspace) -> Callable[[], None]:
    """Copy the data, and return a function that restores the copy."""
    database = keyspace.database
    expiries = dict(database.expiries)
    values = {key: it if isinstance(it, bytes) else (it.kind, dict(it.fields)) for key, it in database.values.items()}

    def restore() -> None:
        keyspace.delete("*")
        for key, value in values.items():
            if isinstance(value, bytes):
                database.set_string(key, value, None)
            else:
                for field, content in value[1].items():
                    database.put(value[0], key, field, content)
        for key, expires in expiries.items():
            database.expire(key, expires)

    return restore
