"""Logs, metrics, probes and terminal output.

Nothing is re-exported, so that a process that only logs does not import rich or the Prometheus client.
"""
