"""Append the output of Typer's documentation generator to docs/reference/cli.md."""

import re
import subprocess
import sys

from sphinx.application import Sphinx

GENERATE = [sys.executable, "-m", "typer", "fogactors.cli.main", "utils", "docs", "--name", "fogactors"]


def link_commands(section: str, reference: str) -> str:
    """Link the subcommands that a section lists, and replace their truncated summaries with complete ones."""
    parent = section.split("`")[1]
    head, heading, commands = section.partition("**Commands**:\n\n")
    for name in re.findall(r"^\* `(.+?)`", commands, re.MULTILINE):
        summary = reference.partition(f"# `{parent} {name}`\n\n")[2].partition("\n\n")[0]
        heading += f"* [`{name}`](#{parent.replace(' ', '-')}-{name}): {summary}\n"
    return f"{head}{heading}\n"


def add_commands(app: Sphinx, docname: str, source: list[str]) -> None:
    if docname == "docs/reference/cli":
        reference = subprocess.check_output(GENERATE, text=True)  # noqa: S603
        reference = re.sub(r"^\* `--help`.*\n", "", reference, flags=re.MULTILINE)
        reference = re.sub(r"\*\*Options\*\*:\n\n(?!\* )", "", reference)
        # Format option names as code, so that their "--" is not converted to a dash.
        reference = re.sub(r"(`.*?`)|(--\w[\w-]*)", lambda match: match[1] or f"`{match[2]}`", reference)
        sections = re.split(r"^(?=#+ `fogactors)", reference, flags=re.MULTILINE)[1:]
        # The extra "#" makes the top-level command a section of the page instead of a second title.
        source[0] += "\n#" + "".join(link_commands(section, reference) for section in sections)


def setup(app: Sphinx) -> None:
    app.connect("source-read", add_commands)
