"""The files that `fogactors submit` and `fogactors dlq edit` upload and save."""

from __future__ import annotations

import sys
from collections import defaultdict
from collections.abc import Generator, Iterable
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from msgspec import Raw, json

from fogactors.errors import ConfigError
from fogactors.tasks.payloads.client import Transfer, track_transfers
from fogactors.tasks.payloads.file import File
from fogactors.tasks.payloads.references import Reference, find_references, substitute
from fogactors.tasks.payloads.values import binary_type
from fogactors.tasks.task import TaskDef
from fogactors.wire.calls import from_json, is_json, to_json


def file_arguments(pairs: Iterable[str], task: TaskDef[..., Any] | None) -> dict[str, Raw]:
    """Encode `KEY=PATH` pairs as the task expects them: as a `File`, as `bytes`, or as a list of either."""
    files = defaultdict[str, list[File]](list)
    for pair in pairs:
        key, _, path = pair.partition("=")
        if not key or not path:
            raise ConfigError(f"--file must have the form KEY=PATH, got {pair!r}")
        try:
            files[key].append(File(Path(path).expanduser()))
        except OSError as error:
            raise ConfigError(f"--file {pair} cannot be read: {error.strerror or error}") from error

    def encoded(key: str, given: list[File]) -> Raw:
        kind = task.parameters[key].type if task and key in task.parameters else Any
        # An empty string is valid Base64, but it is not a reference to a file.
        is_bytes = kind is not Any and (is_json(b'""', kind) or is_json(b'[""]', kind))
        values = [each.path.read_bytes() for each in given] if is_bytes else given
        return Raw(to_json(values if len(given) > 1 or (kind is not Any and is_json(b"[]", kind)) else values[0]))

    return {key: encoded(key, given) for key, given in files.items()}


def save_result(value: bytes, kind: Any, destination: str) -> bytes:
    """Save a result of type `kind`, and return JSON that has paths in place of what was saved.

    The files in a list or an object are saved in a directory. A result without files is saved as one file, which has
    binary data for `bytes`, the NPY format for an array, and otherwise JSON.
    """
    if not find_references(value):
        is_binary = binary_type(kind) and value.startswith(b'"')
        name = {"bytes": "result.bin", "ndarray": "result.npy"}[binary_type(kind)] if is_binary else "result.json"
        value = to_json(File.from_bytes(from_json(value, bytes) if is_binary else value, name))
    paths: dict[Reference, Path] = {}
    for each in find_references(value):
        target = Path(destination, each.name)
        if target in paths.values():
            target = target.with_stem(f"{target.stem}-{len(paths) + 1}")
        try:
            paths[each] = from_json(each.encode(), File).save(destination if value == each.encode() else target)
        except OSError as error:
            raise ConfigError(f"--save: cannot write to {destination}: {error.strerror or error}") from error
    return substitute(value, lambda each: json.encode(str(paths[each])))


@contextmanager
def progress_bars() -> Generator[None]:
    """Show a progress bar for each transfer, if standard error is a terminal."""
    if not sys.stderr.isatty():
        yield
        return
    from rich.markup import escape
    from rich.progress import DownloadColumn, Progress, TaskID, TransferSpeedColumn  # rich is slow to import.

    from fogactors.runtime.observe.terminal import create_console

    columns = (*Progress.get_default_columns(), DownloadColumn(binary_units=True), TransferSpeedColumn())
    bars = Progress(*columns, console=create_console(stderr=True), transient=True)
    rows = dict[str, TaskID]()

    def report(each: Transfer) -> None:
        if (key := each.direction + each.id) not in rows:
            bars.start()
            rows[key] = bars.add_task(escape(f"{each.direction} {each.name}"), total=each.size)
        bars.update(rows[key], completed=each.done)

    try:
        with track_transfers(report):
            yield
    finally:
        bars.stop()
