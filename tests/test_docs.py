"""Every code block of the README and of docs/ does what it shows.

`python` blocks run as scripts. One that begins with `# shop.py` is a file of that name for the blocks below it on its
page, `# shop.py, continued` adds to it, and `# test_shop.py` runs with pytest. In `console` blocks each `$ fogactors`
command prints what follows it (`...` stands for anything); `toml` blocks are valid actors.toml, `yaml` blocks are valid
YAML; the `make` targets of `sh` blocks exist. `text` blocks are only shown, `python-pika` blocks run in
tests/integration/test_foreign.py, against a real broker, and `python-django` blocks are files of the site in
tests/integration/test_django.py.
"""

from __future__ import annotations

import os
import re
import shlex
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import yaml

from fogactors.config.settings import load
from tests.integration import test_django, test_foreign

ROOT = Path(__file__).parent.parent
PAGES = [ROOT / "README.md", ROOT / "ARCHITECTURE.md", ROOT / "CONTRIBUTING.md", *sorted((ROOT / "docs").glob("*.md"))]
BLOCK = re.compile(r"^```([\w-]*)\n(.*?)^```$", re.MULTILINE | re.DOTALL)
PYTEST = ["-m", "pytest", "-o", "asyncio_default_fixture_loop_scope=function", "-p", "no:cacheprovider"]
# By name, so that it does not matter when the package was installed.
PYTEST += ["-p", "pytest_asyncio.plugin", "-p", "fogactors.testing.plugin"]
FILE = re.compile(r"# (\w+\.py)(, continued)?\n")


def blocks(page: Path) -> Iterator[Any]:
    """Yield the kind and text of each block, and the files that the page has shown by then."""
    source = page.read_text()
    files: dict[str, str] = {}
    for at in BLOCK.finditer(source):
        kind, text = at.groups()
        name = "block.py"
        if kind == "python" and (file := FILE.match(text)):
            name = file[1]
            files[name] = f"{files[name]}\n\n{text}" if file[2] else text
        line = source[: at.start()].count("\n") + 1
        yield pytest.param(kind, text, {"block.py": text, **files}, name, id=f"{page.name}:{line}")


BLOCKS = [block for page in PAGES for block in blocks(page)]


def run(command: list[str], folder: Path) -> subprocess.CompletedProcess[str]:
    environment = {**os.environ, "COLUMNS": "100", "PYTHONPATH": str(ROOT), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    return subprocess.run(command, cwd=folder, env=environment, capture_output=True, text=True, timeout=60, check=False)


@pytest.mark.parametrize(("kind", "text", "files", "name"), BLOCKS)
def test_block(kind, text, files, name, tmp_path):
    match kind:
        case "python":
            for file, content in files.items():
                (tmp_path / file).write_text(content)
            tool = PYTEST if name.startswith("test_") else []
            done = run([sys.executable, "-W", "error", *tool, name], tmp_path)
            assert done.returncode == 0, done.stdout + done.stderr
        case "console":
            for command, expected in re.findall(r"^\$ (.*)\n((?:(?!\$ ).*\n)*)", text, re.MULTILINE):
                words = shlex.split(command)
                assert words[0] == "fogactors", command
                done = run([sys.executable, "-m", *words], tmp_path)
                printed = "\n".join(line.rstrip() for line in (done.stdout + done.stderr).splitlines())
                pattern = ".*".join(re.escape(part) for part in expected.strip().split("..."))
                assert re.fullmatch(pattern, printed.strip(), re.DOTALL), f"{command} printed:\n{printed}"
        case "toml":
            path = tmp_path / "actors.toml"
            path.write_text(text)
            load(path, {}, default_ok=False)
        case "yaml":
            assert yaml.safe_load(text)
        case "sh":
            for line in text.splitlines():
                words = shlex.split(line, comments=True)
                if words and words[0] == "make":
                    assert run(["make", "-n", *words[1:]], ROOT).returncode == 0, line
                elif words:
                    assert words[0] in {"git", "cd", ".venv/bin/python"}, f"nothing checks {line!r}"
        case "python-pika":  # needs a broker
            assert text in test_foreign.SCRIPT, "tests/integration/test_foreign.py does not run it"
        case "python-django":  # needs another Python
            assert text.partition("\n")[2] in test_django.FILES.values(), (
                "tests/integration/test_django.py has no use for it"
            )
        case _:
            assert kind == "text", f"a block of kind {kind!r} is not checked by anything"


def anchors(page: Path) -> set[str]:
    """Return the names by which links reach the headings of a page."""
    headings = re.findall(r"^#+ (.*)$", BLOCK.sub("", page.read_text()), re.MULTILINE)
    return {re.sub(r"[^\w -]", "", heading.lower()).replace(" ", "-") for heading in headings}


def test_links_lead_somewhere():
    for page in (*PAGES, *(ROOT / "examples").rglob("README.md")):
        for target, anchor in re.findall(r"\]\((?!https?:)([^)#]*)(?:#([^)]+))?\)", page.read_text()):
            found = page.parent / target if target else page
            assert found.exists(), f"{page.name} links to {target}"
            assert not anchor or anchor in anchors(found), f"{page.name} links to {target}#{anchor}"


def test_architecture_lists_every_package():
    listed = re.findall(r"^\| `(\w+)` \|", (ROOT / "ARCHITECTURE.md").read_text(), re.MULTILINE)
    assert set(listed) == {path.parent.name for path in ROOT.glob("fogactors/*/__init__.py")}


@pytest.mark.parametrize("page", ["ARCHITECTURE.md", "CONTRIBUTING.md"])
def test_cited_source_files_exist(page: str):
    for path in re.findall(r"`(\w+/[\w/]+\.py)`", (ROOT / page).read_text()):
        assert (ROOT / path).exists() or (ROOT / "fogactors" / path).exists(), path


def test_every_promise_names_tests_that_exist():
    promises = [line for line in (ROOT / "docs/semantics.md").read_text().splitlines() if line.startswith("- ")]
    assert promises
    for promise in promises:
        tests = re.findall(r"`(tests/[\w/.]+)::(\w+)`", promise)
        assert tests, f"no test holds: {promise}"
        for path, name in tests:
            assert re.search(rf"^(async )?def {name}\(", (ROOT / path).read_text(), re.MULTILINE), f"{path}::{name}"
