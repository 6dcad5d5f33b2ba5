"""The `File` type, for arguments and results that are streamed."""

from __future__ import annotations

import os
import shutil
import stat
import tempfile
import weakref
from contextlib import suppress
from pathlib import Path
from typing import Any, BinaryIO, Final, Self

from msgspec import Raw

from fogactors.errors import PayloadLost
from fogactors.payloads.cache import SEALED_AT, Pin, content_id, has_content, local_cache, seal, stamp, writing
from fogactors.payloads.references import Reference, safe_name
from fogactors.util.files import link_or_copy

CHANGED: Final = "was changed after its File was created; close or flush the file first, and then create the File"


class File:
    """A file that is passed to or from a task, a step, an event handler or a remote function.

    The file is streamed through the payload store, and is never loaded into memory as a whole::

        @shop.task
        def uppercase(text: File) -> File:
            with TemporaryDirectory() as folder, text.open() as source:
                with open(f"{folder}/upper.txt", "wb") as target:
                    target.writelines(line.upper() for line in source)
                return File(target.name)

        handle = await uppercase.submit(File("letter.txt"))
        (await handle.result(timeout=60)).save("LETTER.txt")

    Annotate the parameter or the return value as `File`, or as a type that contains it. A received file has already
    been downloaded. It is read-only, because other tasks on the same machine may share it. A `File` is a path-like
    object, so you can pass it to `open` and to most libraries.

    Creating a `File` hashes its content, which takes about a second per gigabyte. Reuse the object to pass the same
    file to many tasks. In async code, create a very large `File` in a thread.

    Args:
        path: The path of an existing regular file. It must be complete, so close or flush it first, and it must not
            change until it has been submitted. A file in the system's temporary directory may be deleted as soon as the
            `File` has been created.
        name: The name that the receiver sees. Defaults to the last part of `path`.

    Attributes:
        name: The file's name. It contains no directory separators, so it is safe to join to a directory.

    Raises:
        OSError: The file does not exist, or is not a regular file.
        StoreFull: The local cache cannot be written to.
    """

    __slots__ = ("__weakref__", "_named", "_pin", "_reference", "_source", "_stamp", "_watched", "name")

    def __init__(self, path: str | os.PathLike[str], name: str | None = None) -> None:
        if hasattr(path, "read") or isinstance(path, bytes):
            raise TypeError("File takes a path; for data in memory, use File.from_bytes(data, name)")
        source = Path(path).absolute()
        if not stat.S_ISREG((info := source.stat()).st_mode):
            raise OSError(f"{source} is not a regular file; to pass a directory, create an archive")
        self.name = safe_name(name or source.name)
        self._source: Path | None = source
        self._named: Path | None = None
        self._watched, self._stamp = source, stamp(source)
        self._reference = Reference("file", content_id(source), info.st_size, self.name)
        self._pin = Pin(local_cache(), self._reference.id)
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
        self.name, self._source, self._named, self._reference = reference.name, None, None, reference
        self._pin = Pin(local_cache(), reference.id)
        return self

    def __repr__(self) -> str:
        return f"<File {self.name}>"

    def __fspath__(self) -> str:
        return str(self.path)

    @property
    def size(self) -> int:
        """The size in bytes."""
        return self._reference.size

    @property
    def path(self) -> Path:
        """The local path. For a received file, it ends with `name`, and is valid for the lifetime of this object."""
        if self._source is not None and self._source.exists():
            return self._source
        cache, data = local_cache(), local_cache().find(self._reference) or locate(self._reference)[0]
        named = cache.root / self._reference.id / "named" / safe_name(self.name)
        self._named = None if self._source else named
        with writing(cache.root):
            if not (named.exists() and named.samefile(data)):
                named.parent.mkdir(exist_ok=True)
                with cache.replacing(named) as draft:
                    link_or_copy(data, draft)
                    shutil.copystat(data, draft)
        return named

    def open(self) -> BinaryIO:
        """Open the file for reading in binary mode. For text, use `open(file)` instead.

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

    def _stage(self, source: Path) -> None:
        """Record the file's location in the cache, so that any process on this machine can upload it."""
        cache, temporary = local_cache(), Path(tempfile.gettempdir()).resolve()
        with cache.staging(self._reference) as entry:
            paths = [source]
            if source.resolve().is_relative_to(temporary):
                with suppress(OSError):  # This link reveals data that is flushed just before the file is deleted.
                    os.link(source.resolve(), link := temporary / f".fogactors-{os.urandom(8).hex()}")
                    weakref.finalize(self, link.unlink, missing_ok=True)
                    self._watched = link
                try:
                    with cache.replacing(entry / "snapshot") as draft:
                        os.link(source.resolve(), draft)
                    paths.insert(0, entry / "snapshot")
                except OSError:
                    self._copy(source, entry)
            for each in paths:
                with cache.replacing(entry / f"source-{content_id(bytes(each))}") as draft:
                    draft.write_bytes(b"%b\n%b" % (self._stamp, bytes(each)))

    def _copy(self, source: Path, entry: Path) -> None:
        if local_cache().find(self._reference) is None:
            with local_cache().replacing(entry / "data") as draft:
                shutil.copyfile(source, draft)
                if stamp(source) != self._stamp:
                    raise PayloadLost(f"{source} {CHANGED}")
                seal(draft)

    def _to_wire(self) -> Raw:
        """Encode the file. `fogactors.wire.calls` calls this method and `_from_wire`."""
        reference, named = self._reference, self._named
        if self._source and self._watched.exists() and not has_content(self._watched, reference, self._stamp):
            raise ValueError(f"{self._source} {CHANGED}")
        if named and named.exists() and named.stat().st_mtime != SEALED_AT:
            raise ValueError(f"the received file {self.name} was modified; write to another path, and pass File(path)")
        with local_cache().staging(reference):
            return Raw(Reference("file", reference.id, reference.size, safe_name(self.name)).encode())

    @classmethod
    def _from_wire(cls, value: object) -> Self:
        if isinstance(value, cls):
            return value
        reference = Reference.parse(value) if isinstance(value, str) else None
        if reference is None or reference.kind != "file":
            raise ValueError("Expected `File`; use File(path), File.from_bytes(data, name) or the --file option")
        return cls._of(reference)

    @classmethod
    def __get_pydantic_core_schema__(cls, *_: object) -> dict[str, Any]:
        return {"type": "function-plain", "function": {"type": "no-info", "function": cls._from_wire}}


def locate(reference: Reference) -> tuple[Path, bytes]:
    """Return a local file that has a payload's content, and its stamp. Raises `PayloadLost` if there is none."""
    cache = local_cache()
    if (path := cache.find(reference)) is not None:
        if has_content(path, reference, sealed := stamp(path)):
            return path, sealed
        path.unlink(missing_ok=True)
    sources = _sources(reference)
    for path, hashed in sources:
        if has_content(path, reference, hashed):
            return path, stamp(path)
    if names := [path for path, _ in sources if not path.is_relative_to(cache.root)]:
        raise PayloadLost(f"{names[0]} was changed or deleted before it was uploaded")
    return (path := cache.require(reference)), stamp(path)


def reuse_snapshot(reference: Reference) -> None:
    """Use the hard link to a deleted temporary file as the cached copy, to avoid downloading the payload."""
    snapshot = local_cache().root / reference.id / "snapshot"
    with suppress(OSError, KeyError):
        if snapshot.stat().st_nlink == 1 and has_content(snapshot, reference, dict(_sources(reference))[snapshot]):
            seal(snapshot)
            os.link(snapshot, snapshot.with_name("data"))


def _sources(reference: Reference) -> list[tuple[Path, bytes]]:
    """Return the paths and stamps of the files that have had a payload's content, most recent first."""
    records = sorted((local_cache().root / reference.id).glob("source-*"), key=lambda each: -each.stat().st_mtime_ns)
    fields = (each.read_bytes().partition(b"\n") for each in records)
    return [(Path(os.fsdecode(path)), hashed) for hashed, _, path in fields]
