"""The `File` type, for arguments and results that are streamed."""

from __future__ import annotations

import hashlib
import os
import shutil
import socket
import stat
import tempfile
from contextlib import suppress
from pathlib import Path
from typing import BinaryIO, Final, Self

from msgspec import Raw

from fogactors.errors import PayloadLost
from fogactors.payloads.cache import Pin, content_id, local_cache, writing
from fogactors.payloads.references import Reference, safe_name
from fogactors.util.files import link_or_copy

HASHED_BYTES: Final = 8 << 20
"""The size up to which a file is identified by its content. Hashing a larger file would block the caller too long."""


class File:
    """A file that is passed to or from a task, a step, an event handler or a remote function.

    The file is streamed through the payload store, and is never loaded into memory as a whole::

        @media.task
        def convert(video: File) -> File:
            with TemporaryDirectory() as folder:
                subprocess.run(["ffmpeg", "-i", video.path, f"{folder}/small.mp4"], check=True)
                return File(f"{folder}/small.mp4")

        handle = await convert.submit(File("holiday.mov"))
        (await handle.result(timeout=600)).save("small.mp4")

    The parameter or the return value must be annotated as `File`, or as a type that contains it. A received file has
    already been downloaded. It is read-only, because other tasks on the same machine may share it. A `File` is a
    path-like object, so you can pass it to `open` and to most libraries.

    Args:
        path: The path of an existing regular file. The file must not change until it has been submitted. A file in
            the system's temporary directory may be deleted as soon as the `File` has been created.
        name: The name that the receiver sees. Defaults to the last part of `path`.

    Attributes:
        name: The file's name. It contains no directory separators, so it is safe to join to a directory.

    Raises:
        OSError: The file does not exist, or is not a regular file.
    """

    __slots__ = ("_pin", "_reference", "_source", "name")

    def __init__(self, path: str | os.PathLike[str], name: str | None = None) -> None:
        source = Path(path).absolute()
        if not stat.S_ISREG(source.stat().st_mode):
            raise OSError(f"{source} is not a regular file; to pass a directory, create an archive")
        self.name = safe_name(name or source.name)
        self._source: Path | None = source
        self._reference: Reference | None = None
        if _is_temporary(source):
            self._stage(source)

    @classmethod
    def from_bytes(cls, data: bytes, name: str) -> Self:
        """Create a file from data that is in memory.

        Args:
            data: The content.
            name: The name that the receiver sees.

        Returns:
            The file.

        Raises:
            StoreFull: The local cache cannot be written to.
        """
        return cls._of(local_cache().add("file", data, safe_name(name)))

    @classmethod
    def _of(cls, reference: Reference) -> Self:
        self = cls.__new__(cls)
        self.name, self._source, self._reference = reference.name, None, reference
        self._pin = Pin(local_cache(), reference.id)
        return self

    def __repr__(self) -> str:
        return f"<File {self.name}>"

    def __fspath__(self) -> str:
        return str(self.path)

    @property
    def size(self) -> int:
        """The size in bytes."""
        return self._reference.size if self._reference and not self._source else self.path.stat().st_size

    @property
    def path(self) -> Path:
        """The local path. For a received file, it ends with `name`, and is valid for the lifetime of this object."""
        if self._reference is None or (self._source is not None and self._source.exists()):
            return self._source or Path()
        cache, data = local_cache(), locate(self._reference)
        named = cache.root / self._reference.id / "named" / safe_name(self.name)
        with writing(cache.root):
            if not (named.exists() and named.samefile(data)):
                named.parent.mkdir(exist_ok=True)
                with cache.replacing(named) as draft:
                    link_or_copy(data, draft)
        return named

    def open(self) -> BinaryIO:
        """Open the file for reading.

        Returns:
            A binary stream, which the caller must close.
        """
        return self.path.open("rb")

    def save(self, destination: str | os.PathLike[str]) -> Path:
        """Copy the file, replacing any existing file atomically. In async code, save a large file in a thread.

        Args:
            destination: The path of the copy. If it is an existing directory or ends with a slash, the copy is created
                in that directory under the file's `name`.

        Returns:
            The path of the copy.

        Raises:
            OSError: The copy cannot be written.
        """
        target = Path(destination)
        if target.is_dir() or os.fspath(destination).endswith(("/", os.sep)):
            target /= safe_name(self.name)
        target.parent.mkdir(parents=True, exist_ok=True)
        with local_cache().replacing(target) as draft:
            shutil.copyfile(self.path, draft)
        return target

    def _stage(self, source: Path) -> Reference:
        """Record the file's location in the cache, so that any process on this machine can upload it."""
        cache = local_cache()
        self._reference = reference = Reference("file", _identify(source), source.stat().st_size, self.name)
        self._pin = Pin(cache, reference.id)
        with cache.staging(reference) as entry:
            with cache.replacing(entry / f"source-{content_id(bytes(source))}") as draft:
                draft.write_bytes(bytes(source))
            if _is_temporary(source) and cache.find(reference) is None:
                try:
                    with cache.replacing(entry / "snapshot") as draft:
                        os.link(source.resolve(), draft)
                except OSError:
                    with cache.replacing(entry / "data") as draft:
                        shutil.copyfile(source, draft)
        return reference

    def _to_wire(self) -> Raw:
        """Encode the file. `fogactors.wire.calls` calls this method and `_from_wire`."""
        reference = self._reference
        if self._source is not None and (reference is None or self._source.exists()):
            try:
                reference = self._stage(self._source)
            except OSError as error:
                raise ValueError(f"cannot read {self._source}: {error.strerror}") from error
        assert reference is not None  # noqa: S101 - a file has a source or a reference
        return Raw(Reference("file", reference.id, reference.size, safe_name(self.name)).encode())

    @classmethod
    def _from_wire(cls, value: object) -> Self:
        reference = Reference.parse(value) if isinstance(value, str) else None
        if reference is None or reference.kind != "file":
            raise ValueError(f"Expected `File`, got `{type(value).__name__}`; pass File(path)")
        return cls._of(reference)


def locate(reference: Reference) -> Path:
    """Return a local file that has a payload's content. Raises `PayloadLost` if there is none."""
    cache = local_cache()
    if (path := cache.find(reference)) is not None:
        return path
    entry = cache.root / reference.id
    sources = [Path(os.fsdecode(each.read_bytes())) for each in entry.glob("source-*")]
    for path in (entry / "snapshot", *sources):
        with suppress(OSError):
            if _identify(path) == reference.id:
                return path
    if sources:
        raise PayloadLost(f"{sources[0]} was changed or deleted before it was uploaded")
    return cache.require(reference)


def reuse_snapshot(reference: Reference) -> None:
    """Use the hard link to a deleted temporary file as the cached copy, so that this machine need not download it."""
    snapshot = local_cache().root / reference.id / "snapshot"
    with suppress(OSError):
        if snapshot.stat().st_nlink == 1 and _identify(snapshot) == reference.id:
            snapshot.chmod(0o444)
            os.link(snapshot, snapshot.with_name("data"))


def _identify(path: Path) -> str:
    with path.open("rb") as stream:
        info, digest = os.fstat(stream.fileno()), hashlib.sha256()
        while stream.tell() < HASHED_BYTES and (chunk := stream.read(HASHED_BYTES // 32)):
            digest.update(chunk)
    if info.st_size > HASHED_BYTES:
        digest.update(repr((socket.gethostname(), info.st_dev, info.st_ino, info.st_size, info.st_mtime_ns)).encode())
    return digest.hexdigest()[:32]


def _is_temporary(path: Path) -> bool:
    return path.resolve().is_relative_to(Path(tempfile.gettempdir()).resolve())
