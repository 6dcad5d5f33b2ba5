"""The management of dead letters, which `fogactors.tasks.deadletter` creates and `DLQReaper` appends to a stream.

`indexer` copies the records of that stream (`stream`) to an index (`store`). `policy` decides when a dead letter is
replayed or purged automatically, and `replay` builds the message that replays it.
"""
