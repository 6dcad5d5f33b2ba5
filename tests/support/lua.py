"""Lua scripts that exist only in a test."""

from fogactors.store.scripts import LuaScript


class InlineScript(LuaScript):
    """A script whose text is given directly instead of being read from a file."""

    def __init__(self, text: str) -> None:
        super().__init__("inline")
        self._text = text

    def read(self) -> str:
        return self._text
