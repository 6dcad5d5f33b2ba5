"""The migrations for the outbox table."""
