"""Integrations with Django and OpenTelemetry."""
