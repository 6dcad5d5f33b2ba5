"""The fingerprint with which a repeated request is distinguished from another that reuses its idempotency key."""

from __future__ import annotations

from contextlib import suppress
from hashlib import blake2b

from msgspec import Raw, json

from fogactors.errors import IdempotencyConflict
from fogactors.wire.unset import without_marks


def request_fingerprint(name: str, args: Raw) -> str:
    """Return a hash of a function's name and its encoded arguments, ignoring the order of the keys in objects."""
    encoded = without_marks(args)
    with suppress(ValueError, RecursionError):  # The consumer reports invalid arguments.
        encoded = json.encode(json.decode(encoded), order="sorted")
    return blake2b(b"%b %b" % (name.encode(), encoded), digest_size=8).hexdigest()


def conflict_error(subject: str, key: str | None) -> IdempotencyConflict:
    """Return the error for a request whose key belongs to a different request."""
    return IdempotencyConflict(
        f"{subject}: the idempotency key {key!r} was already used for a different request; "
        "repeat the original request, or use a new key"
    )
