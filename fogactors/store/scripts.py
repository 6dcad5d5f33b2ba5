"""Load the Lua scripts in the `lua` directory of each package, and run them with named arguments.

The script in `features/flows/lua/take.lua` is named `flows/take`. The names of the scripts in `store/lua` omit the
package.

Redis has no `require`, so each script is assembled from several files, as in BullMQ. The names of include-only files
start with an underscore. A file declares its dependencies and parameters in comments that start with `--- @`:

    --- @include budget/_core
    --- @import fogactors.features.steps.store: TASK_SHARE
    --- @keys steps
    --- @args name, value, ttl_ms:number

`@include` inserts a file unless the script already contains it. If the line is indented, the file is local to the
enclosing block, so a script that never reaches that block avoids the cost of defining the file's functions.

`@import` replaces each use of the listed Python constants in the file with a Lua literal.

`@keys` and `@args` define a local variable for each keyword argument of `LuaScript.run`. A Redis user must be allowed
to both read and write every key in `@keys`, so a script that needs fewer permissions builds the key names itself.

| Type | Python value | Lua value |
|---|---|---|
| none | A string, bytes or a number | A string |
| `number` | A number or `None` | A number or nil |
| `boolean` | A boolean | A boolean |
| `json` | Any value that msgspec can encode | The decoded JSON |
| `list` | An iterable of strings, bytes or numbers | An array of strings |
"""

import hashlib
import re
from collections.abc import Awaitable, Iterator
from functools import cache
from importlib import import_module
from importlib.resources import files
from importlib.resources.abc import Traversable
from typing import Any, Final, NamedTuple, cast

from msgspec import Struct, field, json

lazy from fogactors.store.transport import Argument, Transport

SHEBANG: Final = "#!lua"
"""A first line that makes Redis reject the whole script while its memory is full."""

_DIRECTIVE: Final = re.compile(r"^( *)--- @(\w+) (.+)$", re.MULTILINE)
_TOKEN: Final = re.compile(r"""'(?:\\.|[^'\\])*'|"(?:\\.|[^"\\])*"|--- @.*|(?P<comment>--.*)|\b[A-Z][A-Z_]+\b""")
_READERS: Final = {
    "": "{slot}",
    "number": "tonumber({slot})",
    "boolean": "{slot} == '1'",
    "json": "cjson.decode({slot})",
    "list": "slice({table}, {slot})",
}

_defined: Final[list[LuaScript]] = []
_by_sha: Final[dict[str, LuaScript]] = {}


class _Parameter(NamedTuple):
    name: str
    kind: str
    is_key: bool

    @property
    def table(self) -> str:
        """The Lua table that has the parameter's slot. The slot of a list holds the index range of its items."""
        return "KEYS" if self.is_key and self.kind != "list" else "ARGV"


class _Assembly(Struct):
    source: str = ""
    sha: str = ""
    parameters: list[_Parameter] = field(default_factory=list[_Parameter])
    names: frozenset[str] = frozenset()


class LuaScript:
    """A Lua 5.1 script that runs atomically in the store. It is assembled when it is first used.

    Define scripts at module level, because the embedded store runs only the scripts that its process has defined.

    A script must be safe to run twice, because redis-py repeats a command whose reply was lost.

    Args:
        name: The name of the script's file, such as `flows/take`.
        wall_clock: Whether the `TIME` command returns the system time in the embedded store. Enable this for scripts
            that record timestamps. By default, the embedded store uses a monotonic clock, so that changing the system
            clock does not expire leases.
    """

    def __init__(self, name: str, *, wall_clock: bool = False) -> None:
        self.name = name
        self.wall_clock = wall_clock
        self._assembly: _Assembly | None = None
        _defined.append(self)

    @property
    def source(self) -> str:
        """The complete code that is sent to the store."""
        return self._assembled().source

    @property
    def sha(self) -> str:
        """The SHA-1 digest by which the store identifies the code."""
        return self._assembled().sha

    def read(self) -> str:
        """Return the text of the script's file."""
        return read_files()[self.name]

    def run(self, transport: Transport, operation: str, /, *, durable: bool = True, **values: Any) -> Awaitable[Any]:
        """Run the script with a value for each name in its `@keys` and `@args`, and return its reply.

        See `Transport.command` for `operation` and `durable`.
        """
        assembly = self._assembly or self._assembled()
        parameters = assembly.parameters
        if values.keys() != assembly.names:
            names = [parameter.name for parameter in parameters]
            raise TypeError(f"script {self.name} takes {names}, not {list(values)}")

        keys: list[str] = []
        args: list[Argument] = []
        lists: list[tuple[int, list[Any], Any]] = []
        for name, kind, is_key in parameters:
            if kind == "list":
                table = keys if is_key else args
                lists.append((len(args), table, values[name]))
                args.append("")
            elif is_key:
                keys.append(values[name])
            else:
                args.append(_to_argument(kind, values[name]))

        for slot, table, items in lists:  # List items come last, and each list's slot holds their index range.
            first = len(table) + 1
            table += items
            args[slot] = f"{first} {len(table)}"
        return transport.run(operation, self, keys, args, durable=durable)

    def _assembled(self) -> _Assembly:
        if self._assembly is None:
            assembly = _Assembly()
            lines = _expand(self.read(), assembly.parameters, set())
            assembly.source = "\n".join(line for line in lines if line.strip())
            assembly.sha = hashlib.sha1(assembly.source.encode(), usedforsecurity=False).hexdigest()
            assembly.names = frozenset(parameter.name for parameter in assembly.parameters)
            _by_sha[assembly.sha] = self
            self._assembly = assembly
        return self._assembly


def _to_argument(kind: str, value: Any) -> Argument:
    """Encode the value of an argument that is not a list."""
    if kind == "json":
        return json.encode(value)
    if kind == "boolean":
        return int(value)
    return "" if value is None else value


def all_scripts() -> list[LuaScript]:
    """Return the scripts that this process has defined."""
    return list(_defined)


def find_script(sha: str) -> LuaScript | None:
    """Return the script that has this SHA-1 digest, if this process has defined it."""
    if sha in _by_sha:
        return _by_sha[sha]
    for script in _defined:  # Reading `sha` assembles the script.
        if script.sha == sha:
            return script
    return None


@cache
def read_files() -> dict[str, str]:
    """Read all files at once, so that a running process is unaffected if the package is later upgraded or removed."""
    return {name.removeprefix("store/"): text for name, text in _find(files("fogactors"))}


def _find(package: Traversable) -> Iterator[tuple[str, str]]:
    """Yield the name and text of each script in a package and its subpackages."""
    for path in package.iterdir():
        if path.name == "lua":
            yield from _read(path, package.name)
        elif path.is_dir() and path.name != "__pycache__":
            yield from _find(path)


def _read(path: Traversable, name: str) -> Iterator[tuple[str, str]]:
    for child in path.iterdir():
        if child.is_dir():
            yield from _read(child, f"{name}/{child.name}")
        elif child.name.endswith(".lua"):
            yield f"{name}/{child.name.removesuffix('.lua')}", child.read_text("utf-8")


@cache
def _with_constants(text: str) -> list[str]:
    """Return the lines of a file, with literals in place of the imported constants, and without ordinary comments."""
    literals: dict[str, str] = {}
    for _, directive, rest in _DIRECTIVE.findall(text):
        if directive == "import":
            module, _, names = rest.partition(": ")
            literals |= {name: _literal(getattr(import_module(module), name)) for name in names.split(", ")}

    def substitute(token: re.Match[str]) -> str:
        if token["comment"]:
            return ""
        return literals.get(token[0], token[0])

    return _TOKEN.sub(substitute, text).splitlines()


def _expand(text: str, parameters: list[_Parameter], included: set[str]) -> Iterator[str]:
    """Yield the lines of a file with its directives expanded, and append its keys and arguments to `parameters`."""
    in_block: set[str] = set()  # A file that is included in a block is not visible outside that block.
    for line in _with_constants(text):
        match = _DIRECTIVE.match(line)
        if match is None:
            in_block.clear()  # The block may have ended.
            yield line
            continue
        indent, directive, rest = match.groups()
        if directive == "include" and indent:
            in_block.update(included)
            yield from _include(rest, parameters, in_block)
        elif directive == "include":
            yield from _include(rest, parameters, included)
        elif directive in ("keys", "args"):
            for declaration in rest.split(", "):
                name, _, kind = declaration.partition(":")
                if kind == "list":
                    yield from _include("_slice", parameters, included)
                yield _declare(_Parameter(name, kind, directive == "keys"), parameters)
        elif directive != "import":
            raise ValueError(f"unknown directive in a Lua script: {line}")


def _include(name: str, parameters: list[_Parameter], included: set[str]) -> Iterator[str]:
    if name not in included:
        included.add(name)
        yield from _expand(read_files()[name], parameters, included)


def _declare(parameter: _Parameter, parameters: list[_Parameter]) -> str:
    """Append a parameter, and return the Lua code that reads its value."""
    parameters.append(parameter)
    index = sum(declared.table == parameter.table for declared in parameters)
    items_table = "KEYS" if parameter.is_key else "ARGV"
    value = _READERS[parameter.kind].format(slot=f"{parameter.table}[{index}]", table=items_table)
    return f"local {parameter.name} = {value}"


def _literal(value: object) -> str:
    if isinstance(value, tuple):
        items = cast("tuple[object, ...]", value)
        return "{" + ", ".join(map(_literal, items)) + "}"
    if isinstance(value, str) and value.isascii() and value.expandtabs().isprintable():
        return repr(value)
    if type(value) in (int, float):
        return f"({value!r})"
    raise TypeError(f"{value!r} cannot be imported into a Lua script")
