"""Plot the latency of each task, and where it ran."""

import math
from collections.abc import Mapping, Sequence
from typing import NamedTuple

COLORS = {"site": "#1f7a5c", "center": "#d98a00", "unfinished": "#8a94a0"}
WIDTH = 640
HEIGHT = 130
LEFT = 56
TOP = 30
DECADES = -1, 0, 1, 2
"""The latency axis is logarithmic, and has a line at each of these powers of ten."""


class Point(NamedTuple):
    """The data point for one task. `at_s` is its submission time, and `place` is a key of `COLORS`."""

    at_s: float
    latency_s: float
    place: str


def draw(panels: Mapping[str, Sequence[Point]], outage_s: tuple[float, float]) -> str:
    """Return an SVG image with one scatter plot for each title in `panels`."""
    points = [point for panel in panels.values() for point in panel]
    end_s = max(outage_s[1], *(point.at_s for point in points))
    highest = max(1.0, *(math.log10(point.latency_s) for point in points))

    def x(at_s: float) -> float:
        return round(LEFT + WIDTH * at_s / end_s, 1)

    def y(decade: float) -> float:
        return round(HEIGHT * (highest - max(decade, DECADES[0])) / (highest - DECADES[0]), 1)

    places = [place for place in COLORS if any(point.place == place for point in points)]
    shapes = [
        f'<text x="{LEFT + 110 * at}" y="16" style="fill:{COLORS[place]}">● {place}</text>'
        for at, place in enumerate(places)
    ]
    for number, (title, tasks) in enumerate(panels.items()):
        left, right = map(x, outage_s)
        shapes += [
            f'<g transform="translate(0 {2 * TOP + number * (HEIGHT + 2 * TOP)})">',
            f'<text x="{LEFT}" y="-10" font-weight="600">{title}</text>',
            f'<rect x="{left}" width="{right - left:.1f}" height="{HEIGHT}" fill="#8884"/>',
            f'<text x="{left + 4}" y="{HEIGHT - 4}">outage</text>',
        ]
        for decade in DECADES:
            if decade > highest:
                continue
            shapes.append(f'<path d="M{LEFT} {y(decade)}h{WIDTH}" stroke="#8886"/>')
            shapes.append(f'<text x="{LEFT - 6}" y="{y(decade) + 4}" text-anchor="end">{10**decade:g} s</text>')
        for at_s in range(0, int(end_s) + 1, 40 if end_s > 100 else 5):
            shapes.append(f'<text x="{x(at_s)}" y="{HEIGHT + 16}" text-anchor="middle">{at_s} s</text>')
        for place in places:
            dots = "".join(f"M{x(it.at_s)} {y(math.log10(it.latency_s))}h0" for it in tasks if it.place == place)
            shapes.append(f'<path d="{dots}" stroke="{COLORS[place]}" stroke-width="3.5" stroke-linecap="round"/>')
        shapes.append("</g>")
    size = f"{WIDTH + LEFT + 20} {TOP + len(panels) * (HEIGHT + 2 * TOP)}"
    label = "The latency of each task, by the time of its submission"
    head = f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {size}" role="img" aria-label="{label}">'
    return "\n".join([head, "<style>text{font:13px system-ui,sans-serif;fill:#6b7480}</style>", *shapes, "</svg>\n"])
