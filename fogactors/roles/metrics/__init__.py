"""The `metrics-sink` role, and the reports that other roles send to it."""
