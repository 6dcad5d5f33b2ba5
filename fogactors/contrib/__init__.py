"""Integrations with Celery, Django, OpenTelemetry and Sentry."""
