"""The APIs of the legacy, pika-based messaging library. See docs/reference/older-systems.md for the differences.

`taskqueue` provides the asynchronous `TaskQueue`, and `blocking` provides the synchronous classes. New code should use
`Service`.
"""
