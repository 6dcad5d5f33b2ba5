"""Settings: their definitions, loading and validation."""
