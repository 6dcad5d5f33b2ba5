"""The records that describe the releases of edge sites. See `fogactors.edge.releases`."""

# This module does not postpone annotations, because msgspec would recompile them on the first use of each type.
from typing import Annotated

from msgspec import Meta, Struct

from fogactors.wire.messages import UTC, Count, Seconds, Text

FileName = Annotated[str, Meta(pattern=r"^(?!\.\.?\Z)[^/\\\x00-\x1f]{1,200}\Z")]
"""A name that cannot refer to another directory."""


class ReleaseFile(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A wheel or a data file.

    Attributes:
        sha256: The SHA-256 hash of the content in hexadecimal, which the site verifies.
        payload: The ID of the payload with the content. Other roles can write payloads, so the content is untrusted.
        installed_size: The size of a wheel's files in bytes, or `None` for a data file.
    """

    name: FileName
    size: Count
    sha256: Annotated[str, Meta(pattern=r"^[0-9a-f]{64}\Z")]
    payload: Annotated[str, Meta(pattern=r"^[0-9a-f]{32}\Z")]
    installed_size: Count | None = None

    @property
    def is_wheel(self) -> bool:
        return self.installed_size is not None


class ReleaseManifest(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The content of a release.

    Attributes:
        id: The application's name and version, and a hash of the files, as in `shop-1.4.0-3fa9c1d207be`.
        fogactors: The versions of fogactors that the release needs, such as `>=0.4,<0.5`.
    """

    id: Text
    files: tuple[ReleaseFile, ...]
    fogactors: Text = ""


class ReleaseOrder(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The release that an operator wants a site to run. The site does not retry an order that has failed.

    Attributes:
        release, previous: The IDs of the release and of the one that a rollback returns to. An empty string stands
            for the code in the site's own environment.
        undoes: The ID of the release that this order rolls back, if it is a rollback.
        created: The time at which the order was written, on the store's clock.
        timeout_s: The time in seconds within which the workers must import the release, and then become healthy.
    """

    id: Annotated[str, Meta(pattern=r"^[0-9a-f]{16}\Z")]
    release: Text = ""
    previous: Text = ""
    undoes: Text = ""
    created: UTC
    timeout_s: Seconds


def release_name(release_id: str) -> str:
    """Return the name under which a release is shown. The code in a site's own environment has no ID."""
    return release_id or "the original code"
