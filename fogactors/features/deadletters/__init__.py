"""Manage dead letters. `fogactors.tasks.deadletter` creates them, and `DLQReaper` appends them to a stream.

`indexer` copies the records of that stream (`stream`) to an index (`store`). `policy` decides when a dead letter is
replayed or purged automatically, and `replay` builds the message that replays it.
"""
