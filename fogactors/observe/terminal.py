"""The console of commands, which prints text as it is, and tables of one line for each row."""

from __future__ import annotations

import sys
from collections.abc import Collection
from typing import Final

from rich.console import Console, RenderableType
from rich.table import Table
from rich.text import Text

from fogactors.text import printable

UNLIMITED_WIDTH: Final = 1_000_000
"""Columns. Rich takes a pipe for a terminal of 80 columns, and would cut and wrap the input of other programs."""


def create_console(*, stderr: bool = False) -> Console:
    """Return the console of a command. On a terminal tables are cut to its width; a pipe gets all of each line."""
    is_terminal = (sys.stderr if stderr else sys.stdout).isatty()
    width = None if is_terminal else UNLIMITED_WIDTH
    return Console(stderr=stderr, width=width, markup=False, emoji=False, highlight=False)


class PlainTable(Table):
    """A table without lines, as wide as its content. Text in it may come from anybody: see `fogactors.text`.

    Args:
        headers: of the columns.
        numbers: the columns that are aligned to the right.
        wrapped: the columns whose cells may take several lines. A cell of the others is one line, whatever is in it,
            and is cut where the terminal is too narrow.
    """

    def __init__(self, *headers: str, numbers: Collection[str] = (), wrapped: Collection[str] = ()) -> None:
        super().__init__(box=None, pad_edge=False, padding=(0, 2, 0, 0), header_style="dim")
        self._wraps = [header in wrapped for header in headers]
        for header in headers:
            title = Text(header, no_wrap=True, overflow="ellipsis")
            self.add_column(title, justify="right" if header in numbers else "left", overflow="ellipsis")

    def add_row(self, *cells: RenderableType | None, style: str | None = None, end_section: bool = False) -> None:  # pyright: ignore[reportIncompatibleMethodOverride]
        """Add a row of text: `str`, or `Text` with a style of its own."""
        shown = [self._cell(cell, wraps) for cell, wraps in zip(cells, self._wraps, strict=False)]
        super().add_row(*shown, style=style, end_section=end_section)

    @staticmethod
    def _cell(cell: RenderableType | None, wraps: bool) -> RenderableType | None:
        keep = "\n" if wraps else ""
        if isinstance(cell, str):
            cell = Text(printable(cell, keep))
        elif isinstance(cell, Text) and not cell.plain.isprintable():
            cell = Text(printable(cell.plain, keep), style=cell.style)
        if isinstance(cell, Text) and not wraps:
            cell.no_wrap, cell.overflow = True, "ellipsis"
        return cell
