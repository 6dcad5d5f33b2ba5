"""Restore the data directory in `journal_2.sql` as if it had been written a moment ago."""

from __future__ import annotations

import json
import re
import sqlite3
import time
from contextlib import closing
from datetime import datetime, timedelta
from pathlib import Path

from fogactors.journal import NAME

HERE = Path(__file__).parent
_METADATA = json.loads((HERE / "journal_2.json").read_text())
IDS: dict[str, str] = _METADATA["ids"]


def restore(directory: Path) -> None:
    """Create the journal, and shift its timestamps to the present so that nothing has expired."""
    age_s = int(time.time()) - _METADATA["written"]

    def shift_date(found: re.Match[bytes]) -> bytes:
        return (datetime.fromisoformat(found[0].decode()) + timedelta(seconds=age_s)).isoformat().encode()

    def shift(value: bytes) -> bytes:
        value = re.sub(rb"\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d", shift_date, value)
        return re.sub(rb'(?<=":)\d{10}(?=\.)', lambda found: b"%d" % (int(found[0]) + age_s), value)

    directory.mkdir(exist_ok=True)
    with closing(sqlite3.connect(directory / NAME)) as journal, journal:
        journal.executescript((HERE / "journal_2.sql").read_text(encoding="utf-8"))
        journal.create_function("shift", 1, shift)
        journal.execute("UPDATE entries SET expires = expires + ?, value = shift(value)", (age_s,))
        journal.execute("UPDATE messages SET expires = expires + ?, record = shift(record)", (age_s,))
        journal.execute("UPDATE history SET position = position + ?", (age_s * 1_000_000,))
