"""The SQLite database in which `fogactors up` persists messages, results, idempotency claims and history.

| Module | Purpose |
|---|---|
| `journal` | Reading and writing while `up` runs |
| `records` | The tables, and the checksum of each record |
| `changes` | A set of changes to the tables |
| `redo` | The redo log, which holds the latest commits |
| `files` | Locking, opening, verifying and copying the database |
| `salvage` | Reading the intact records of a damaged database |
"""

from fogactors.embedded.journal.files import NAME, copy
from fogactors.embedded.journal.journal import DEFAULT_PRIORITY, Journal, SavedMessage
from fogactors.embedded.journal.records import VERSION
from fogactors.embedded.journal.salvage import Loss

__all__ = ["DEFAULT_PRIORITY", "NAME", "VERSION", "Journal", "Loss", "SavedMessage", "copy"]
