"""Build the sidebar from the lists in docs/README.md, so that the page needs no Sphinx markup."""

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


def add_toctrees(app: Sphinx, docname: str, source: list[str]) -> None:
    """Add a hidden toctree for each section of the root page, with the first link of each list item."""
    if docname != app.config.root_doc:
        return
    toctrees = ""
    for section in source[0].split("\n## ")[1:]:
        caption = section.partition("\n")[0]
        links = re.findall(r"^- \[(.+?)\]\((.+?)\.md\)", section, re.MULTILINE)
        entries = "".join(f"{title} <{target}>\n" for title, target in links)
        toctrees += f"\n```{{toctree}}\n:hidden:\n:caption: {caption}\n\n{entries}```\n"
    source[0] = source[0].replace("\n## ", f"{toctrees}\n## ", 1)


def write_index(app: Sphinx, error: Exception | None) -> None:
    """Write an index.html that redirects to the root page."""
    if error is None:
        Path(app.outdir, "index.html").write_text(REDIRECT.format(url=f"{app.config.root_doc}.html"))


def setup(app: Sphinx) -> None:
    app.connect("source-read", add_toctrees)
    app.connect("build-finished", write_index)
