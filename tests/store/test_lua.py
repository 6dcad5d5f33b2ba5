"""The Lua files, and the loader that assembles scripts from them."""

import re
import subprocess
import sys

import anyio
import pytest

from fogactors.embedded.store.keyspace import Keyspace
from fogactors.embedded.store.registry import local_store
from fogactors.features import access  # noqa: F401 - this imports the store operations of every feature
from fogactors.features.actors import export  # noqa: F401 - this defines a script
from fogactors.store.scripts import LuaScript, all_scripts, read_files
from tests.services import ServiceUnavailable, skip_or_fail
from tests.services.archive import ensure_tools
from tests.support.errors import raises
from tests.support.lua import InlineScript

SCRIPTS = [each for each in all_scripts() if type(each) is LuaScript]
FILES = read_files()
IGNORED = {"211": "unused variable", "241": "unread table", "4[23].": "shadowing", "6..": "whitespace and line length"}
"""The luacheck warnings that assembly causes. For example, a script may not use every function that it includes."""

QUOTED = 'it\'s a "name" -- with \\ in it'
NEGATIVE = -2
KINDS = ("a", 1.5)


async def run(text: str, /, **values):
    return await InlineScript(text).run(local_store(Keyspace()).transport, "test", **values)


@pytest.mark.asyncio
async def test_arguments_arrive_by_name_with_their_types():
    text = """
        --- @keys more:list, key
        --- @args first:list, text, count:number, missing:number, flag:boolean, second:list, data:json
        return {key, more, first, second, text, count + 1, type(missing), tostring(flag), data.items}
    """
    lists = {"more": ["m", "n"], "first": [], "second": iter("ab")}
    reply = await run(text, data={"items": [7]}, flag=False, missing=None, count=1, text=5, key="k", **lists)
    assert reply == [b"k", [b"m", b"n"], [], [b"a", b"b"], b"5", 2, b"nil", b"false", [7]]


@pytest.mark.asyncio
@pytest.mark.parametrize("values", [{}, {"name": 1, "other": 2}])
async def test_missing_or_unknown_argument_is_rejected(values):
    with raises(TypeError, "takes ['name']"):
        await run("--- @args name", **values)


@pytest.mark.asyncio
async def test_constants_are_replaced_except_in_strings():
    text = f"--- @import {__name__}: KINDS, NEGATIVE, QUOTED\nreturn {{QUOTED, 1 -NEGATIVE, #KINDS, 'KINDS --'}} -- 'a"
    assert await run(text) == [QUOTED.encode(), 3, 2, b"KINDS --"]


def test_file_is_included_once_unless_the_first_use_is_in_a_block():
    line, nested = "--- @include _slice\n", "do\n  --- @include _slice\nend\n"
    counts = [InlineScript(text).source.count("function slice") for text in (line + line + nested, nested + line)]
    assert counts == [1, 2]


def test_consecutive_includes_in_a_block_insert_a_file_once():
    script = InlineScript("do\n  --- @include _slice\n  --- @include _slice\nend\n")
    assert script.source.count("function slice") == 1


def test_every_file_is_used():
    included = {name for text in FILES.values() for name in re.findall(r"--- @include (.+)", text)}
    assert set(FILES) == {each.name for each in SCRIPTS} | included | {"_slice"}


@pytest.mark.parametrize("feature", ["actors", "deadletters", "flows", "limits", "schedules", "steps"])
def test_only_the_composition_root_depends_on_the_scripts_of_a_feature(feature):
    uses = re.compile(rf"--- @(include |import fogactors\.features\.){feature}\b")
    users = {name.partition("/")[0] for name, text in FILES.items() if uses.search(text)}
    assert users - {"features"} == {feature}


def test_files_use_named_arguments_and_short_lines():
    lines = [f"{name}: {line}" for name, text in FILES.items() for line in text.splitlines()]
    assert [line for line in lines if re.search(r"\b(ARGV|KEYS)\b", line) or len(line.partition(": ")[2]) > 120] == []


@pytest.mark.system
def test_luacheck_finds_no_problems(tmp_path):
    try:
        anyio.run(lambda: ensure_tools(luacheck="lua-check"))
    except ServiceUnavailable as missing:
        skip_or_fail(missing)
    for script in SCRIPTS:
        (tmp_path / f"{script.name.replace('/', '.')}.lua").write_text(script.source)
    options = f"-q --no-color --std lua51 --read-globals redis cjson KEYS ARGV --ignore {' '.join(IGNORED)}"
    done = subprocess.run(["luacheck", tmp_path, *options.split()], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr


@pytest.mark.system
def test_process_that_serves_the_store_defines_every_script():
    code = "import fogactors.runtime.program, fogactors.store.scripts as s; print(*(it.name for it in s.all_scripts()))"
    defined = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True).stdout.split()
    assert {name for name in FILES if "/_" not in f"/{name}"} - set(defined) == {"actors/copy"}  # Only Redis runs it.
