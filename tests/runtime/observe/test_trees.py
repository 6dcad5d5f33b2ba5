"""Tests of the tables that `fogactors tree` prints."""

import io
import re

from rich.console import Console

from fogactors.core import Actor, ActorNode, ChildSpec, Intensity, SupervisorSpec
from fogactors.runtime.observe.trees import tree_live, tree_spec


def text_of(renderable, width=100) -> str:
    console = Console(record=True, width=width, file=io.StringIO())
    console.print(renderable)
    return console.export_text()


def row_of(text: str, first: str) -> str:
    return next(" ".join(line.split()) for line in text.splitlines() if line.split()[:1] == [first])


def test_tree_specification_is_rendered_with_its_supervision_settings():
    child = ChildSpec(id="a", factory=Actor, restart="transient", start_s=3, shutdown_s=4, mailbox=9, overflow="reject")
    root = SupervisorSpec(
        id="root", children=(child,), strategy="rest_for_one", exceeded="pause", intensity=Intensity(2, 7.0)
    )
    text = text_of(tree_spec((root,)), width=80)
    assert row_of(text, "root") == "root permanent rest_for_one, 2 in 7 s, pause 6 s 7 s"
    assert row_of(text, "a") == "a transient Actor, mailbox 9, reject 3 s 4 s"
    assert re.search(r"^  a", text, re.MULTILINE)


def test_running_tree_is_rendered_with_states_and_counters():
    child = ActorNode("a", "root/a", "worker", "restarting", 7, 5)
    text = text_of(tree_live([ActorNode("root", "root", "supervisor", "running", 0, 0, (child,))]))
    assert row_of(text, "root") == "root running 0 0"
    assert row_of(text, "a") == "a restarting 7 5"
