"""Define, load and validate settings."""
