"""The `File` type, for arguments and results that are streamed."""

import io
import os
import shutil
import stat
import tempfile
import threading
import weakref
from contextlib import suppress
from pathlib import Path
from typing import Any, BinaryIO, Final, NamedTuple, Self, cast

from msgspec import Raw

from fogactors.errors import PayloadLost
from fogactors.payloads.cache import Pin, content_id, converting_disk_errors, file_stamp, has_content, local_cache, seal
from fogactors.payloads.private import ATTEMPTS, DirectoryFinder, PrivateDirectory
from fogactors.payloads.references import MAX_INLINE_BYTES, Reference, parse_inline, safe_name
from fogactors.wire.calls import is_inlining

CHANGED: Final = "was changed after its File was created; close or flush the file first, and then create the File"
_MAX_ENTRY_FILES: Final = 16
"""The number of files in a cache entry from which its content is copied once, instead of recording further sources."""
_BACKDATE_S: Final = 2
"""The seconds by which a private copy is backdated, so that even an immediate edit changes its stamp."""


class _Copy(NamedTuple):
    """A file that has had a payload's content, and the stamp that it had at that time."""

    path: Path
    stamp: bytes


class _Spool(tempfile.SpooledTemporaryFile[bytes]):
    """A stream in memory. Unlike `BytesIO`, it moves to a file if a subprocess or a library needs a descriptor."""

    def __init__(self, file: File, content: bytes) -> None:
        super().__init__(buffering=0)
        self._source = file
        self.write(content)
        self.seek(0)

    @property
    def name(self) -> str:
        return str(self._source.path)  # The stream of a larger file also has a readable path as its name.

    @property
    def mode(self) -> str:
        return "rb"  # `GzipFile` would otherwise open the stream for writing.


class File:
    """A file that is passed to or from a task, a step, an event handler, a remote function or a durable actor.

    A file larger than 4 KiB is streamed through the payload store, and is never loaded into memory as a whole::

        @shop.task
        def uppercase(text: File, ctx: Context = Context()) -> File:
            target = ctx.scratch_dir / "upper.txt"
            with text.open() as source, target.open("wb") as output:
                output.writelines(line.upper() for line in source)
            return File(target)

        handle = await uppercase.submit(File("letter.txt"))
        (await handle.result(timeout=60)).save("LETTER.txt")

    Annotate the parameter or the return value as `File`, or as a type that contains it. A received file has already
    been downloaded. Read it with `open`, or use `path` to get a private copy that you can edit, move or delete. A
    `File` is a path-like object that stands for its `path`, so you can pass it to most libraries.

    Creating a `File` hashes its content, which takes about a second per gigabyte. Reuse the object to pass the same
    file to many tasks. In async code, create a very large `File` in a thread.

    Args:
        path: The path of an existing regular file. It must be complete, so close or flush it first, and it must not
            change until it has been submitted. A file in the task's private directory or in the system's temporary
            directory may be deleted as soon as the `File` has been created.
        name: The name that the receiver sees. Defaults to the last part of `path`.

    Attributes:
        name: The file's name. It contains no directory separators, so it is safe to join to a directory.

    Raises:
        OSError: The file does not exist, or is not a regular file.
        StoreFull: The local cache cannot be written to.
    """

    __slots__ = (
        "__weakref__",
        "_content",
        "_copies",
        "_directories",
        "_links",
        "_lock",
        "_pin",
        "_reference",
        "_source",
        "_stamp",
        "_watched",
        "name",
    )

    def __init__(self, path: str | os.PathLike[str], name: str | None = None) -> None:
        if hasattr(path, "read") or isinstance(path, bytes):
            raise TypeError("File takes a path; for data in memory, use File.from_bytes(data, name)")
        source = Path(path).absolute()
        info = source.stat()
        if not stat.S_ISREG(info.st_mode):
            raise OSError(f"{source} is not a regular file; to pass a directory, create an archive")
        self._watched = source
        self._stamp = file_stamp(source)
        content = None
        if info.st_size <= MAX_INLINE_BYTES:
            with source.open("rb") as stream:
                content = stream.read(info.st_size)
        self._set_up(_reference_to(source if content is None else content, name or source.name), source, content)
        self._stage(source)

    def _set_up(self, reference: Reference, source: Path | None, content: bytes | None) -> None:
        self.name = reference.name
        self._reference = reference
        self._source = source
        self._content = content  # A small file is kept in memory, and enters the cache only to be uploaded.
        if content is None:
            self._pin = Pin(local_cache(), reference.id)  # The pin prevents eviction while this object exists.
        self._directories = DirectoryFinder()
        # Several attempts may use one object, for example if it is a global variable.
        self._copies: weakref.WeakKeyDictionary[PrivateDirectory, _Copy] = weakref.WeakKeyDictionary()
        self._links: weakref.WeakKeyDictionary[PrivateDirectory, Path] = weakref.WeakKeyDictionary()
        self._lock = threading.Lock()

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
        reference = _reference_to(data, name)
        if reference.size <= MAX_INLINE_BYTES:
            return cls._of(reference, bytes(data))
        self = cls._of(reference)
        local_cache().store(reference, data)
        return self

    @classmethod
    def _of(cls, reference: Reference, content: bytes | None = None) -> Self:
        self = cls.__new__(cls)
        self._set_up(reference, None, content)
        return self

    def __repr__(self) -> str:
        return f"<File {self.name}>"

    def __deepcopy__(self, _memo: object) -> Self:
        return self  # `dataclasses.asdict` and pydantic copy their fields, but locks and pins cannot be copied.

    def __fspath__(self) -> str:
        return str(self.path)

    @property
    def size(self) -> int:
        """The size in bytes."""
        copy = self._existing_copy()
        return copy.path.stat().st_size if copy else self._reference.size

    @property
    def path(self) -> Path:
        """A local path that ends with `name`, or the original path if you created the `File` from one.

        The first use copies a received file to a private directory, with a reflink if the file system supports it. You
        can edit, move or delete the copy, and write other files next to it. In a task or a handler, the directory is
        removed when the attempt finishes. Elsewhere, it is valid for the lifetime of this object.

        In async code, use a thread for the first access to a large file. Raises `StoreFull` if the copy does not fit.
        """
        if self._source is not None and self._source.exists():
            return self._source
        with self._lock:
            directory = self._directories.require()
            if directory not in self._copies:
                path = directory.new_input(safe_name(self.name))
                self._write_copy(path)
                modified = path.stat().st_mtime - _BACKDATE_S
                os.utime(path, (modified, modified))
                self._copies[directory] = _Copy(path, file_stamp(path))
            return self._copies[directory].path

    @property
    def readonly_path(self) -> Path:
        """A path like `path` that needs no copy of a large input, such as a model.

        The path may be a private link to data that other tasks share, so you must not write to the file. A link has no
        write permission, but that does not stop a process that runs as root.
        """
        if self._source is not None or self._content is not None or self._existing_copy():
            return self.path
        with self._lock, suppress(OSError):
            directory = self._directories.require()
            if directory not in self._links:
                path = directory.new_input(safe_name(self.name))
                original = self._original()
                if original.is_symlink():
                    path.symlink_to(original.readlink())
                else:
                    os.link(original, path)
                self._links[directory] = path
            return self._links[directory]
        return self.path  # The file system does not support links.

    def open(self) -> BinaryIO:
        """Open the file for reading in binary mode, without copying it. For text, wrap it in `io.TextIOWrapper`.

        Returns:
            A binary stream, which the caller must close.
        """
        content = self._current()
        if isinstance(content, Path):
            return content.open("rb")
        return io.BufferedReader(cast("io.RawIOBase", _Spool(self, content)))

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
        content = self._current()
        with local_cache().replacing_atomically(target) as draft:
            if isinstance(content, Path):
                shutil.copyfile(content, draft)
            else:
                draft.write_bytes(content)
        return target

    def _write_copy(self, path: Path) -> None:
        cache = local_cache()
        if self._content is None:
            with cache.replacing_atomically(path) as draft:
                cache.copy(self._original(), draft)
        else:
            with converting_disk_errors(cache.root):
                path.write_bytes(self._content)

    def _original(self) -> Path:
        """Return a file that has the original content. Other tasks may share it."""
        if self._source is not None and self._source.exists():
            return self._source
        path = local_cache().find(self._reference)
        if path is None:
            path, _ = locate(self._reference)
        return path

    def _existing_copy(self) -> _Copy | None:
        """Return the caller's private copy, unless there is none or it has been moved or deleted."""
        directory = self._directories.find()
        if directory is None:
            return None
        copy = self._copies.get(directory)
        if copy is None or not copy.path.is_file():
            return None
        return copy

    def _current(self) -> Path | bytes:
        """Return the content, including the caller's edits, or a file that has it."""
        if copy := self._existing_copy():
            return copy.path
        if self._content is None or (self._source is not None and self._source.exists()):
            return self._original()
        return self._content

    def _stage(self, source: Path) -> None:
        """Record the file's location in the cache, so that any process on this machine can upload it."""
        cache = local_cache()
        temporary = _temporary_directory_of(source.resolve())
        if temporary is not None:
            with suppress(OSError):  # This link reveals data that is flushed just before the file is deleted.
                link = temporary / f".fogactors-{os.urandom(8).hex()}"
                os.link(source.resolve(), link)
                weakref.finalize(self, link.unlink, missing_ok=True)
                self._watched = link
        if self._content is not None:
            return
        reuse_snapshot(self._reference)
        with converting_disk_errors(cache.root), cache.editing(self._reference.id) as entry:
            if cache.has_intact(self._reference):
                return
            if len(list(entry.iterdir())) >= _MAX_ENTRY_FILES:  # Every new `File` reads all of them.
                self._copy_to_cache(source, entry)
                return
            if temporary is not None:
                self._take_snapshot(source, entry)
            self._record_source(source, entry)

    def _take_snapshot(self, source: Path, entry: Path) -> None:
        """Keep the content of a temporary file, with a hard link or else a copy."""
        cache = local_cache()
        # Each file has a separate snapshot, because another task may edit its own file with the same content.
        snapshot = entry / f"snapshot-{content_id(self._stamp)}"
        try:
            with cache.replacing_atomically(snapshot) as draft:
                os.link(source.resolve(), draft)
        except OSError:
            self._copy_to_cache(source, entry)
        else:
            self._record_source(snapshot, entry)

    def _copy_to_cache(self, source: Path, entry: Path) -> None:
        cache = local_cache()
        with cache.replacing_atomically(entry / "data") as draft:
            cache.copy(source, draft)
            if file_stamp(source) != self._stamp:
                raise PayloadLost(f"{source} {CHANGED}") from None
            seal(draft)

    def _record_source(self, path: Path, entry: Path) -> None:
        with local_cache().replacing_atomically(entry / f"source-{content_id(bytes(path))}") as draft:
            draft.write_bytes(b"%b\n%b" % (self._stamp, bytes(path)))

    def _to_wire(self) -> Raw:
        """Encode the file. `fogactors.wire.calls` calls this method and `_from_wire`."""
        reference = self._reference
        if self._source and self._watched.exists() and not has_content(self._watched, reference, self._stamp):
            raise ValueError(f"{self._source} {CHANGED}")
        copy = self._existing_copy()
        if copy and not has_content(copy.path, reference, copy.stamp):
            return File(copy.path, self.name)._to_wire()
        renamed = Reference("file", reference.id, reference.size, safe_name(self.name))
        if self._content is not None and is_inlining.get():
            return Raw(renamed.encode_inline(self._content))
        with local_cache().staging(reference):
            if self._content is not None:
                self._pin = Pin(local_cache(), reference.id)
                local_cache().store(reference, self._content)
            return Raw(renamed.encode())

    @classmethod
    def _from_wire(cls, value: object) -> Self:
        if isinstance(value, cls):
            return value
        if isinstance(value, str) and (inline := parse_inline(value)):
            reference, content = inline
            if reference != _reference_to(content, reference.name):
                raise ValueError(f"the content of file {reference.name} is corrupt")
            return cls._of(reference, content)
        reference = Reference.parse(value) if isinstance(value, str) else None
        if reference is None or reference.kind != "file":
            raise ValueError("Expected `File`; use File(path), File.from_bytes(data, name) or the --file option")
        return cls._of(reference)

    @classmethod
    def __get_pydantic_core_schema__(cls, *_: object) -> dict[str, Any]:
        return {"type": "function-plain", "function": {"type": "no-info", "function": cls._from_wire}}


def _reference_to(content: bytes | Path, name: str) -> Reference:
    size = content.stat().st_size if isinstance(content, Path) else len(content)
    return Reference("file", content_id(content), size, safe_name(name))


def locate(reference: Reference) -> tuple[Path, bytes]:
    """Return a local file that has a payload's content, and its stamp. Raises `PayloadLost` if there is none."""
    cache = local_cache()
    path = cache.find(reference)
    if path is not None:
        sealed = file_stamp(path)
        if has_content(path, reference, sealed):
            return path, sealed
        path.unlink(missing_ok=True)

    # Prefer the snapshots, because another task may delete its file during this upload.
    sources = _sources(reference)
    entry = cache.root / reference.id
    snapshots = [source for source in sources if source.path.parent == entry]
    originals = [source for source in sources if source.path.parent != entry]
    for source in snapshots + originals:
        if has_content(source.path, reference, source.stamp):
            return source.path, file_stamp(source.path)
    if originals:
        raise PayloadLost(f"{originals[0].path} was changed or deleted before it was uploaded")

    path = cache.require(reference)
    return path, file_stamp(path)


def reuse_snapshot(reference: Reference) -> None:
    """Use the hard link to a deleted temporary file as the cached copy, to avoid downloading the payload."""
    cache = local_cache()
    if cache.find(reference) is not None:
        return
    with suppress(OSError):  # If the snapshot cannot be used, the payload is downloaded.
        for path, hashed in _sources(reference):
            is_snapshot = path.parent == cache.root / reference.id
            if is_snapshot and path.stat().st_nlink == 1 and has_content(path, reference, hashed):
                seal(path)
                with cache.editing(reference.id):
                    cache.link(reference, path, may_borrow=False)
                    cache.deduplicate(reference, path)
                return


def _temporary_directory_of(path: Path) -> Path | None:
    """Return the private or temporary directory that contains a resolved path, if any."""
    root = local_cache().root.resolve()
    for parent in path.parents:
        if parent.parent in (root / ATTEMPTS, root):
            return parent
    temporary = Path(tempfile.gettempdir()).resolve()
    return temporary if path.is_relative_to(temporary) else None


def _sources(reference: Reference) -> list[_Copy]:
    """Return the paths and stamps of the files that have had a payload's content, most recent first."""
    records = (local_cache().root / reference.id).glob("source-*")
    sources: list[_Copy] = []
    for record in sorted(records, key=lambda path: -path.stat().st_mtime_ns):
        hashed, _, path = record.read_bytes().partition(b"\n")
        sources.append(_Copy(Path(os.fsdecode(path)), hashed))
    return sources
