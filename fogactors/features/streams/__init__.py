"""Streams, which store the items of generator tasks, so that `Handle.stream` can read them in any process.

`writer` sends the items of one run to the store, `hooks` ties it to the task's outcome, and `reader` waits for items.
"""
