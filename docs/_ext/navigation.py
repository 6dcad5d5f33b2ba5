"""Build the sidebar from the lists in the README.md files of docs/, so that those pages need no Sphinx markup."""

import re
from pathlib import Path

from sphinx.application import Sphinx

REDIRECT = """<!doctype html>
<html lang="en">
<meta charset="utf-8">
<meta http-equiv="refresh" content="0; url={url}">
<title>fogactors documentation</title>
<a href="{url}">fogactors documentation</a>
</html>
"""


def add_toctree(app: Sphinx, docname: str, source: list[str]) -> None:
    """Add a hidden toctree to an index page, with the first link of each list item."""
    if docname.startswith("docs/") and docname.endswith("/README"):
        links = re.findall(r"^- \[(.+?)\]\((.+?)\.md\)", source[0], re.MULTILINE)
        entries = "".join(f"{title.replace('`', '')} <{target}>\n" for title, target in links)
        source[0] = source[0].replace("\n", f"\n\n```{{toctree}}\n:hidden:\n\n{entries}```\n", 1)


def write_index(app: Sphinx, error: Exception | None) -> None:
    """Write an index.html that redirects to the root page."""
    if error is None:
        Path(app.outdir, "index.html").write_text(REDIRECT.format(url=f"{app.config.root_doc}.html"))


def setup(app: Sphinx) -> None:
    app.connect("source-read", add_toctree)
    app.connect("build-finished", write_index)
