"""Run the examples in the docstrings of the public API. An example is an indented block after `::`.

An example can use every exported name and the application in `tests/docstring_preamble.py`. Its leading definitions run
first, and the remaining statements run while `shop` is connected to the test kit. Broker and store URLs are replaced
with `memory://`. Every statement must run, so a function that the example does not call needs an entry in `CALLS`.
"""

from __future__ import annotations

import ast
import inspect
import re
import textwrap
from collections.abc import Iterator
from contextlib import AsyncExitStack, nullcontext, suppress
from pathlib import Path
from pkgutil import resolve_name
from typing import Any

import anyio
import pytest
from fastapi import FastAPI

from fogactors import Context, PermanentError, Retry, RPCServer, TaskQueue
from fogactors.embedded.store.registry import local_store
from fogactors.testing import Fog
from tests.test_api_reference import DJANGO, MODULES, ROOT, documented, exported

EXAMPLE = re.compile(r"^( *)(?![ .]).*::\n\n((?:\1 +.*\n|\n)+)", re.MULTILINE)
PREAMBLE = Path(__file__).with_name("docstring_preamble.py")
FUNCTIONS = (ast.FunctionDef, ast.AsyncFunctionDef)
DEFINITIONS = (ast.ClassDef, *FUNCTIONS)
# If names collide, the earlier module wins, so `TaskQueue` is the asynchronous class.
EXPORTS = {name.rpartition(".")[2]: resolve_name(name) for module in reversed(MODULES) for name in exported(module)}

CALLS = {
    "add": "await add(5, 3)",
    "charge": "await (await charge.submit(order)).result(timeout=5)",
    "main": "await main()",
    "total": "await (await gather(map(measure.call, urls), into=total).submit()).result(timeout=5)",
}
"""The code that calls each function that an example defines but does not call."""


def docstrings(node: ast.AST, name: str) -> Iterator[tuple[str, str]]:
    """Yield the name and docstring of a definition, and those of its public methods and attributes."""
    body = getattr(node, "body", [])
    for statement in body:
        match statement:
            case ast.Expr(ast.Constant(str(text))):
                yield name, inspect.cleandoc(text)
            case ast.FunctionDef() | ast.AsyncFunctionDef() if isinstance(node, ast.ClassDef):
                if not re.match(r"_[^_]", statement.name):
                    yield from docstrings(statement, f"{name}.{statement.name}")


def public_docstrings() -> Iterator[tuple[str, str]]:
    """Yield the docstrings of the public modules, the objects in the API reference, and their base classes."""
    values = [inspect.unwrap(resolve_name(name)) for name in documented() if not name.startswith(DJANGO)]
    values += [base for value in values if inspect.isclass(value) for base in value.__mro__]
    names = {f"{value.__module__}.{value.__name__}" for value in values if hasattr(value, "__name__")}
    names |= set(documented())
    for path in sorted(ROOT.glob("fogactors/**/*.py")):
        if "::\n" not in (source := path.read_text()):
            continue
        module = ".".join(path.relative_to(ROOT).with_suffix("").parts).removesuffix(".__init__")
        tree = ast.parse(source)
        if module in {*MODULES, DJANGO}:
            yield from docstrings(tree, module)
        for node in tree.body:
            if isinstance(node, DEFINITIONS) and f"{module}.{node.name}" in names:
                yield from docstrings(node, node.name)


EXAMPLES = [
    (name, textwrap.dedent(code)) for name, text in public_docstrings() for _, code in EXAMPLE.findall(f"{text}\n")
]


class Example:
    """An example, its global variables, and the line numbers of the statements that have not run yet."""

    def __init__(self, name: str, source: str) -> None:
        self.name = name
        self.source = re.sub(r'"(amqp|redis)://[^"]*"', '"memory://"', source)
        self.tree = ast.parse(self.source)
        self.uses = {node.id for node in ast.walk(self.tree) if isinstance(node, ast.Name)}
        self.functions = [node for node in ast.walk(self.tree) if isinstance(node, FUNCTIONS)]
        self.pending: set[int] = set()
        self.globals: dict[str, Any] = {**EXPORTS, "FastAPI": FastAPI, "anyio": anyio, "_ran": self.pending.discard}
        self.globals["__name__"] = f"example_{id(self)}"  # Names in the global task registry must be unique.
        for node in list(ast.walk(self.tree)):
            for field in ("body", "orelse", "finalbody"):
                if isinstance(block := getattr(node, field, None), list) and node is not self.tree:
                    block[:] = [each for statement in block for each in self._tracked(statement)]

    def _tracked(self, statement: ast.stmt) -> list[ast.stmt]:
        if ast.unparse(statement) == "...":
            return [statement]
        self.pending.add(statement.lineno)
        return [*ast.parse(f"_ran({statement.lineno})").body, statement]

    def _compile(self, statements: list[ast.stmt]) -> Any:
        module = ast.Module(statements, [])
        return compile(module, f"<{self.name}>", "exec", ast.PyCF_ALLOW_TOP_LEVEL_AWAIT, dont_inherit=True)

    def _execute(self, statements: list[ast.stmt]) -> Any:
        return eval(self._compile(statements), self.globals)  # noqa: S307

    async def _execute_async(self, statements: list[ast.stmt]) -> None:
        if (coroutine := self._execute(statements)) is not None:
            await coroutine

    def run(self) -> None:
        """Run the preamble and the example, and check that every statement ran."""
        replaced = {function.name for function in self.functions}
        preamble = ast.parse(PREAMBLE.read_text()).body
        self._execute([node for node in preamble if getattr(node, "name", None) not in replaced])
        body = self.tree.body
        split = len(body)  # Synchronous examples run outside the event loop, because they may block.
        if self._compile(body).co_flags & inspect.CO_COROUTINE:
            split = next(index for index, node in enumerate(body) if not isinstance(node, DEFINITIONS))
        try:
            with suppress(Retry):
                self._execute(body[:split])
        finally:
            self.globals["shop"].blocking.disconnect()
        anyio.run(self._run_connected, body[split:])
        assert not self.pending, f"lines {sorted(self.pending)} did not run; add an entry to CALLS:\n{self.source}"
        for backend in self.globals.get("TASKS", {}).values():  # Django is not installed in this environment.
            assert backend["BACKEND"] in documented()

    async def _run_connected(self, statements: list[ast.stmt]) -> None:
        shop = self.globals["shop"]

        @shop.task
        async def in_task(ctx: Context = Context()) -> None:
            self.globals["ctx"] = ctx
            await self._execute_async(statements)

        with anyio.fail_after(20):
            async with AsyncExitStack() as stack:
                if "shop.testing(" not in self.source:
                    await self._provide(await stack.enter_async_context(shop.testing()), stack)
                if "ctx" in self.uses and statements:
                    await (await in_task.submit()).result(timeout=5)
                else:
                    await self._execute_async(statements)
                if shop.internals.actor_types:  # `tell` returns before the method has run.
                    await self.globals["system"].run_actors()
                for function in reversed(self.functions):  # A later function may call an earlier one.
                    if function.body[-1].lineno in self.pending:
                        await self._execute_async(ast.parse(CALLS.get(function.name, "")).body)

    async def _provide(self, fog: Fog, stack: AsyncExitStack) -> None:
        """Create the connected objects and the servers that the example assumes."""
        charge = self.globals["charge"]
        self.globals |= {"submitter": fog.submitter, "bus": fog.bus, "tiers": fog.tiers, "system": fog}
        self.globals["store"] = local_store(fog.store)
        if "handle.progress(" in self.source:
            self.globals["handle"] = await charge.submit("order-7")
        if "dead_letters" in self.source:
            fog.fail_next(charge, PermanentError("declined"))
            await charge.submit("order-7")
            await fog.dead_letters.wait_for()
        if "RPCClient" in self.uses:
            server = await stack.enter_async_context(RPCServer("memory://", "math.rpc"))
            server.handler(add)
            await server.start()
        if "TaskQueue" in self.uses:
            queue = await stack.enter_async_context(TaskQueue("memory://", "research.tasks", store="memory://"))
            queue.handler("research_paper")(research)
            await queue.start()


async def add(a: int, b: int) -> int:
    return a + b


async def research(task: Any) -> str:
    return "done"


@pytest.fixture(autouse=True)
def isolate(monkeypatch, tmp_path):
    """Ignore the repository's actors.toml, and make `RPCServer.run` return as if it had received a signal."""

    def stop_signal() -> nullcontext[anyio.Event]:
        stopped = anyio.Event()
        stopped.set()
        return nullcontext(stopped)

    monkeypatch.chdir(tmp_path)
    Path("letter.txt").write_text("Dear reader,\n")
    monkeypatch.setattr("fogactors.features.messaging.rpc_server.stop_signal", stop_signal)


@pytest.mark.slow
@pytest.mark.system
@pytest.mark.parametrize(("name", "source"), EXAMPLES, ids=[name for name, _ in EXAMPLES])
@pytest.mark.usefixtures("in_memory")
def test_docstring_example_runs(name: str, source: str):
    Example(name, source).run()


def test_examples_are_found_in_every_kind_of_docstring():
    assert {DJANGO, "Service", "Service.blocking", "Context.step", "chain"} <= {name for name, _ in EXAMPLES}


@pytest.mark.parametrize(
    ("source", "error"),
    [
        ("Servise('shop')", "Servise"),
        ("await charge.options(priorty='high').submit(order)", "priorty"),
        ("await charge.submit(order, euros=12)", "euros"),
        ("await ctx.stepp('charge', charge_card, order)", "stepp"),
        ("async def main():\n    await shop.submit_all([])", "submit_all"),
        ("def unused():\n    missing()", "did not run"),
    ],
)
def test_incorrect_docstring_example_fails(source: str, error: str):
    with pytest.raises(Exception) as raised:  # noqa: PT011 - the error may be in an exception group
        Example("wrong", source).run()
    assert error in repr(raised.value)
