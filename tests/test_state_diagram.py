"""Check that docs/reference/sizing.md matches the executor's transition table."""

import re
import runpy
from pathlib import Path

from fogactors.tasks.executor.state import TRANSITIONS

DOCS = Path(__file__).parent.parent / "docs"


def test_state_diagram_is_up_to_date():
    render = runpy.run_path(str(DOCS / "state_diagram.py"))["render"]
    assert (DOCS / "images/states.svg").read_text() == render(), "run `python -m docs.state_diagram`"


def test_sizing_page_describes_every_state():
    section = (DOCS / "reference/sizing.md").read_text().partition("\n## Task states\n")[2].partition("\n## ")[0]
    assert re.findall(r"^\| `(\w+)` \|", section, re.MULTILINE) == list(TRANSITIONS)
