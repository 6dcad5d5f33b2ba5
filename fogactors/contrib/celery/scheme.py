"""Register the `fogactors://` scheme. kombu imports this module through an entry point, so it must load quickly."""

from kombu.transport import TRANSPORT_ALIASES

TRANSPORT_ALIASES["fogactors"] = "fogactors.contrib.celery.transport:Transport"

SERIALIZER = (None, None, "application/x-fogactors")
"""The value of the entry point, which describes a serializer that can neither encode nor decode."""
