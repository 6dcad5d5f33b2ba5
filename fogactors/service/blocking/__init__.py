"""The synchronous APIs, which run their asynchronous counterparts on a background event loop.

`loop` owns the thread, and `facade` is the base class of the synchronous clients. `service` wraps a `Service`, and
`handle` wraps task handles.
"""
