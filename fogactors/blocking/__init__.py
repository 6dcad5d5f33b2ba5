"""The background event loop on which the synchronous APIs run their asynchronous counterparts.

`loop` owns the thread, `facade` is the base class of the synchronous clients, and `handle` wraps task handles.
"""
