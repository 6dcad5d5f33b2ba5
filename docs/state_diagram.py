"""Draw docs/images/states.svg from the executor's transition table.

Run `python -m docs.state_diagram` after changing `TRANSITIONS`. A new state also needs an entry in `CENTERS`.
"""

import math
from collections import defaultdict
from pathlib import Path

from fogactors.tasks.executor.state import TRANSITIONS

Point = tuple[float, float]

PICTURE = Path(__file__).parent / "images/states.svg"
CENTERS: dict[str, Point] = {
    "received": (80, 55),
    "queued": (250, 55),
    "running": (530, 55),
    "suspended": (720, 55),
    "downloading": (110, 165),
    "preparing": (390, 165),
    "resuming": (625, 165),
    "isolated": (420, 270),
    "settling": (270, 405),
    "done": (530, 405),
    "orphaned": (270, 510),
}
EXITS = ("settling", "done")
"""The states that every state in the frame leads to. One arrow from the frame replaces the individual arrows."""
FRAMED = [state for state in TRANSITIONS if state not in (*EXITS, "orphaned")]
FRAME_BOTTOM = 310
HOLDS_CAPACITY = ("preparing", "running")
BOX_WIDTH, BOX_HEIGHT = 100, 36

TEMPLATE = """\
<svg xmlns="http://www.w3.org/2000/svg" width="800" height="545" viewBox="0 0 800 545" font-family="sans-serif">
<title>The states of a task in a worker</title>
<marker id="head" viewBox="0 0 10 10" refX="10" refY="5" markerWidth="9" markerHeight="9" orient="auto">
<path d="M0 1L10 5L0 9z" fill="#555"/>
</marker>
<rect width="800" height="545" fill="white"/>
<rect x="10" y="10" width="780" height="{frame_height}" rx="12" fill="none" stroke="#888" stroke-dasharray="6 4"/>
{shapes}
</svg>
"""


def collect_triggers() -> dict[tuple[str, str], list[str]]:
    """Return the triggers between each pair of different states. The source `frame` stands for all of `FRAMED`."""
    triggers: dict[tuple[str, str], list[str]] = defaultdict(list)
    for source, row in TRANSITIONS.items():
        if source in FRAMED and not set(EXITS) <= set(row.values()):
            raise ValueError(f"{source!r} does not lead to all of {EXITS}; draw it outside the frame")
        for trigger, target in row.items():
            pair = ("frame" if source in FRAMED and target in EXITS else source, target)
            if source != target and trigger not in triggers[pair]:
                triggers[pair].append(trigger)
    return triggers


def draw_state(state: str) -> str:
    x, y = CENTERS[state]
    fill = "#bcd9f7" if state in HOLDS_CAPACITY else "#f3f3f3"
    return (
        f'<rect x="{x - BOX_WIDTH / 2:g}" y="{y - BOX_HEIGHT / 2:g}" width="{BOX_WIDTH}" height="{BOX_HEIGHT}" rx="8" '
        f'fill="{fill}" stroke="#555"/>\n<text x="{x}" y="{y + 5}" font-size="15" text-anchor="middle">{state}</text>'
    )


def draw_arrow(source: str, target: str, label: str, *, is_two_way: bool) -> str:
    """Return a labeled arrow. The two arrows between a pair of states are shifted apart."""
    x2, y2 = CENTERS[target]
    x1, y1 = (x2, FRAME_BOTTOM) if source == "frame" else CENTERS[source]
    length = math.hypot(x2 - x1, y2 - y1)
    dx, dy = (x2 - x1) / length, (y2 - y1) / length
    inset = 3 + 1 / max(abs(dx) / (BOX_WIDTH / 2), abs(dy) / (BOX_HEIGHT / 2))  # From a box's center to its border.
    if source != "frame":
        x1, y1 = x1 + dx * inset, y1 + dy * inset
    x2, y2 = x2 - dx * inset, y2 - dy * inset
    if is_two_way:
        x1, x2 = (x + math.copysign(12, dy) for x in (x1, x2))
    x, y = (x1 + x2) / 2, (y1 + y2) / 2
    if dy == 0:
        anchor, y = "middle", y - 8
    elif dy < 0 and (is_two_way or dx < 0):
        anchor, x = "end", x - 10
    else:
        anchor, x, y = "start", x + 10, y + (12 if dx * dy < 0 else 0)
    return (
        f'<path d="M{x1:.0f} {y1:.0f}L{x2:.0f} {y2:.0f}" stroke="#555" marker-end="url(#head)"/>\n'
        f'<text x="{x:.0f}" y="{y:.0f}" font-size="13" fill="#444" text-anchor="{anchor}">{label}</text>'
    )


def render() -> str:
    """Return the diagram as an SVG document."""
    triggers = collect_triggers()
    shapes = [draw_state(state) for state in TRANSITIONS]
    for (source, target), names in triggers.items():
        shapes.append(draw_arrow(source, target, ", ".join(names), is_two_way=(target, source) in triggers))
    return TEMPLATE.format(frame_height=FRAME_BOTTOM - 10, shapes="\n".join(shapes))


if __name__ == "__main__":
    PICTURE.write_text(render())
