"""The APIs of the older, pika-based messaging library. See docs/reference-map.md for the differences.

`taskqueue` has the asynchronous `TaskQueue`, and `blocking` has the synchronous classes. New code should use `Service`.
"""
