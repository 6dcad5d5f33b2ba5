"""The `dlq-reaper` role."""
