"""A Redis-compatible script sandbox. It uses Lua 5.1 and converts arguments and replies the same way as Redis.

Scripts can use `redis.call`, `redis.pcall`, `cjson.decode` and the pure parts of the standard library. They cannot
reach Python or the operating system, load code, or create global variables. The field `redis.is_embedded`, which Redis
lacks, lets a script estimate how much memory its data needs.
"""

import json
from collections.abc import Callable, Sequence
from importlib import import_module
from typing import Any, Final, NoReturn, cast

from fogactors.embedded.store.data import ReplyError
from fogactors.store.scripts import SHEBANG

_COMPILER: Final = """
local call, protected_call, decode, null = ...
local function undefined(_, name) error('the script accessed the undefined global variable ' .. name, 2) end
local globals = setmetatable({
  redis = {call = call, pcall = protected_call, is_embedded = true}, cjson = {decode = decode, null = null},
  math = math, string = string, table = table,
  assert = assert, error = error, ipairs = ipairs, next = next, pairs = pairs, pcall = pcall, select = select,
  tonumber = tonumber, tostring = tostring, type = type, unpack = unpack,
}, {__index = undefined, __newindex = undefined})
local function compile(source)
  return string.dump(assert(loadstring('local KEYS, ARGV = ...; ' .. source, '=script')))
end
local function load(bytecode) return setfenv(assert(loadstring(bytecode)), globals) end
return compile, load
"""
_bytecode: Final[dict[str, bytes]] = {}
"""The compiled scripts, by source. All runtimes share them, because a test suite creates a store for every test."""
_JSON_NULL = sentinel("_JSON_NULL")
_parse_json: Final = json.JSONDecoder(parse_int=float).decode
"""A JSON parser that matches cjson: every number is a float, and out-of-range numbers become infinite."""


class LuaSandbox:
    """A Lua runtime and its compiled scripts.

    Args:
        dispatch: Runs a command, given its name and its arguments.
    """

    def __init__(self, dispatch: Callable[[bytes, Sequence[bytes]], Any]) -> None:
        self._dispatch = dispatch
        self._lupa: Any = import_module("lupa.lua51")  # Import lazily, because some processes never run scripts.
        runtime = self._lupa.LuaRuntime(
            encoding=None, register_eval=False, register_builtins=False, attribute_filter=_deny_attribute
        )
        self._table = runtime.table_from
        bindings = (self._call, self._protected_call, self._decode, _JSON_NULL)
        self._compile, self._load = runtime.execute(_COMPILER, *bindings)
        self._compiled: dict[str, Any] = {}

    def run(self, source: str, keys: Sequence[bytes], args: Sequence[bytes]) -> Any:
        """Run a script and return its reply. Raises `ReplyError` if the script or one of its commands fails."""
        try:
            if source not in self._compiled:
                if source not in _bytecode:
                    _bytecode[source] = self._compile(source.removeprefix(SHEBANG).encode())
                self._compiled[source] = self._load(_bytecode[source])
            return self._to_reply(self._compiled[source](self._table(keys), self._table(args)))
        except self._lupa.LuaError as error:
            raise ReplyError(f"ERR {error}") from error

    def _call(self, name: bytes, *args: Any) -> Any:
        words = [arg if type(arg) is bytes else _number(arg) for arg in args]
        return self._from_reply(self._dispatch(name, words))

    def _protected_call(self, name: bytes, *args: Any) -> Any:
        try:
            return self._call(name, *args)
        except ReplyError as error:
            return self._table({b"err": str(error).encode()})

    def _from_reply(self, reply: Any) -> Any:
        if isinstance(reply, str):
            return self._table({b"ok": reply.encode()})
        if isinstance(reply, list):
            return self._table([self._from_reply(item) for item in cast("list[Any]", reply)])
        return False if reply is None else reply

    def _to_reply(self, value: Any) -> Any:
        if value is None or value is False:
            return None
        if isinstance(value, bytes):
            return value
        if isinstance(value, int | float):
            return int(value)
        if error := value[b"err"]:
            raise ReplyError(error.decode(errors="replace"))
        items: list[Any] = []
        while (item := value[len(items) + 1]) is not None:
            items.append(self._to_reply(item))
        return value[b"ok"] or items

    def _decode(self, text: bytes) -> Any:
        try:
            return self._from_json(_parse_json(text.decode()))
        except (AttributeError, ValueError, RecursionError) as error:
            raise ReplyError(f"ERR cannot decode JSON: {error}") from error

    def _from_json(self, document: Any) -> Any:
        """Convert a JSON document to Lua values. Recursion is avoided, because documents may be deeply nested."""
        root = self._table()
        pending: list[tuple[Any, bytes | int, Any]] = [(root, 1, document)]
        while pending:
            parent, key, value = pending.pop()
            if isinstance(value, str):
                parent[key] = value.encode()
            elif isinstance(value, dict):
                table = self._table()
                parent[key] = table
                pending += [(table, name.encode(), item) for name, item in cast("dict[str, Any]", value).items()]
            elif isinstance(value, list):
                table = self._table()
                parent[key] = table
                pending += [(table, index, item) for index, item in enumerate(cast("list[Any]", value), 1)]
            else:
                parent[key] = _JSON_NULL if value is None else value
        return root[1]


def _number(value: Any) -> bytes:
    if type(value) not in (int, float):
        raise ReplyError("ERR Lua redis lib command arguments must be strings or integers")
    return repr(value).encode()


def _deny_attribute(_target: object, name: object, _is_setting: bool) -> NoReturn:
    raise ReplyError(f"ERR scripts cannot access the Python attribute {name!r}")
