"""Adapt autodoc and the syntax highlighter to the conventions of this project."""

import re
import sys
from typing import Any

from docutils import nodes
from pygments.lexers.python import PythonLexer
from sphinx.addnodes import pending_xref
from sphinx.application import Sphinx
from sphinx.pycode import ModuleAnalyzer
from sphinx.util.docutils import SphinxRole

import fogactors


class NameRole(SphinxRole):
    """The role for single backticks. It renders code, and links class names such as `Service` or `Handle.result`."""

    def run(self) -> tuple[list[nodes.Node], list[nodes.system_message]]:
        node = nodes.literal(self.rawtext, self.text.replace("\x00", "\\"))
        if re.fullmatch(r"[A-Z][\w.]+", self.text):
            # Unlike the built-in roles, this searches only the current module. `resolve_public_name` is the fallback.
            context = {"py:module": self.env.ref_context.get("py:module")}
            node = pending_xref("", node, refdomain="py", reftype="obj", reftarget=self.text, **context)
        return [node], []


def prefer_public_names(app: Sphinx, doctree: nodes.document) -> None:
    """Disable the fuzzy search for names such as `EventBus`, which would also match their blocking counterparts."""
    for node in doctree.findall(pending_xref):
        if node["reftarget"] in fogactors.__all__:
            node.attributes.pop("refspecific", None)


def resolve_public_name(app: Sphinx, env: Any, node: pending_xref, content: nodes.Element) -> nodes.Element | None:
    """Look up an unqualified name in the public modules."""
    if node.get("refdomain") == "py":
        for module in ("fogactors", "fogactors.errors", "fogactors.core", "fogactors.testing"):
            if (target := f"{module}.{node['reftarget']}") in (python := env.domains.python_domain).objects:
                return python.resolve_xref(env, node.get("refdoc", ""), app.builder, "obj", target, node, content)
    return None


def find_constant_docstring(app: Sphinx, what: str, name: str, value: object, options: Any, lines: list[str]) -> None:
    """Use the docstring of a re-exported constant or type alias from the module that defines it."""
    if what != "data":
        return
    name = name.rpartition(".")[2]
    for module_name, module in list(sys.modules.items()):
        if module_name.startswith("fogactors") and vars(module).get(name) is value:
            lines[:] = ModuleAnalyzer.for_module(module_name).find_attr_docs().get(("", name), lines)


def protect_colons(app: Sphinx, what: str, name: str, value: object, options: Any, lines: list[str]) -> None:
    """Insert an empty type where napoleon would otherwise parse the text before a colon as the type."""
    for number, line in enumerate(lines):
        is_summary = number == 0 and what in {"attribute", "data", "property"}
        if ":" in line and (is_summary or lines[number - 1] in {"Returns:", "Yields:"}):
            lines[number] = re.sub(r"^\s*", r"\g<0>: ", line)


def clean_signature(app: Sphinx, *args: Any) -> tuple[str | None, str | None]:
    """Replace `<class 'Exception'>` in default values with `Exception`, so that Sphinx can parse the signature."""
    *_, signature, returns = args
    return signature and re.sub(r"<class '([\w.]+)'>", r"\1", signature), returns


def setup(app: Sphinx) -> None:
    app.add_role("name", NameRole())
    app.add_lexer("python-django", PythonLexer)
    app.add_lexer("python-swarm", PythonLexer)
    app.add_lexer("python-pika", PythonLexer)
    app.connect("missing-reference", resolve_public_name)
    app.connect("autodoc-process-signature", clean_signature)
    app.connect("doctree-read", prefer_public_names)
    # These two run before napoleon, which has priority 500.
    app.connect("autodoc-process-docstring", find_constant_docstring, priority=400)
    app.connect("autodoc-process-docstring", protect_colons, priority=450)
