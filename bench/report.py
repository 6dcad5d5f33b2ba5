"""The tables and charts that the benchmarks write to docs/reference/performance.md."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path

DOCS = Path(__file__).parent.parent / "docs"
PAGE = DOCS / "reference/performance.md"
ROW_HEIGHT = 28


def write_table(script: str, table: str) -> None:
    """Replace a script's table in docs/reference/performance.md."""
    start = f"<!-- bench/{script} writes this -->\n"
    end = "<!-- until here -->\n"
    before, rest = PAGE.read_text().split(start)
    PAGE.write_text(before + start + table + "\n" + end + rest.split(end, 1)[1])


def write_chart(name: str, panels: Mapping[str, Mapping[str, float]], number_format: str) -> None:
    """Write an SVG file of bar charts. `panels` maps each chart's title to its value for each system."""
    shapes: list[str] = []
    y = 8
    for title, values in panels.items():
        shapes.append(f'<text x="100" y="{y + 14}" font-weight="600">{title}</text>')
        for system, value in values.items():
            y += ROW_HEIGHT
            width = 420 * value / (max(values.values()) or 1)
            fill = "#1f7a5c" if system == "fogactors" else "#8a94a0"
            shapes += [
                f'<text x="92" y="{y + 14}" text-anchor="end">{system}</text>',
                f'<rect x="100" y="{y}" width="{width:.1f}" height="20" rx="2" fill="{fill}"/>',
                f'<text x="{106 + width:.1f}" y="{y + 14}">{value:{number_format}}</text>',
            ]
        y += ROW_HEIGHT + 8
    head = f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 600 {y}" role="img" aria-label="{"; ".join(panels)}">'
    style = "<style>text{font:13px system-ui,sans-serif;fill:#6b7480}</style>"
    (DOCS / "images" / name).write_text("\n".join([head, style, *shapes, "</svg>", ""]))
