"""Find the queues for a message: the matching of AMQP 0-9-1's exchanges, without a broker."""

from __future__ import annotations

from collections.abc import Iterable
from functools import lru_cache
from typing import Any, Final

import msgspec

from fogactors.bus.base import Message
from fogactors.bus.embedded.channel import WireMessage
from fogactors.wire.topology import Binding, Exchange

_CACHED_KEYS = 4096


def topic_matches(pattern: str, key: str) -> bool:
    """Return whether a topic binding fits a routing key: words between dots, `*` for one word, `#` for any number of
    them.

    The empty key is no word at all, so `#` fits it and `*` does not.
    """
    return _fits(_words(pattern), _words(key))


@lru_cache(maxsize=_CACHED_KEYS)
def _words(text: str) -> tuple[str, ...]:
    return tuple(text.split(".")) if text else ()


def _fits(pattern: tuple[str, ...], words: tuple[str, ...]) -> bool:
    # Glob matching with one backtrack point (the last `#`): linear in practice, and never exponential, as
    # recursion over several `#` would be on a key that a peer chooses.
    at = word = 0
    hash_at, hash_word = -1, 0
    while word < len(words):
        if at < len(pattern) and pattern[at] == "#":
            hash_at, hash_word = at, word
            at += 1
        elif at < len(pattern) and pattern[at] in ("*", words[word]):
            at += 1
            word += 1
        elif hash_at >= 0:
            hash_word += 1
            at, word = hash_at + 1, hash_word
        else:
            return False
    return all(rest == "#" for rest in pattern[at:])


def headers_key(arguments: dict[str, Any]) -> str:
    """Return the key under which a binding to a headers exchange is kept: its arguments, as JSON."""
    return msgspec.json.encode(arguments, order="deterministic").decode()


def headers_match(key: str, headers: dict[str, Any]) -> bool:
    """Return whether the arguments of a binding fit a message: all of them, or any one with `x-match: any`.

    An argument without a value fits every value. Names that begin with `x-` count only with `all-with-x` or
    `any-with-x`.
    """
    wanted = msgspec.json.decode(key, type=dict[str, Any])
    mode = str(wanted.pop("x-match", "all"))
    encode = msgspec.json.encode  # also compares times and bytes, which the key has as text
    fits = (
        name in headers and (value is None or encode(headers[name]) == encode(value))
        for name, value in wanted.items()
        if mode.endswith("-with-x") or not name.startswith("x-")
    )
    return any(fits) if mode.startswith("any") else all(fits)


Targets = tuple[list[str], list[str]]
"""The names of the queues and of the exchanges that receive a message."""


class Router:
    """An exchange and its bindings. With `auto_delete`, it is deleted with its last binding."""

    def __init__(self, exchange: Exchange, *, auto_delete: bool = False) -> None:
        self.type: Final = exchange.type
        self.auto_delete = auto_delete
        self.is_internal = False
        """Whether only other exchanges may send to it."""
        self.bindings: dict[Binding, None] = {}
        self._cache: dict[str, Targets] = {}

    def bind(self, binding: Binding) -> None:
        self.bindings[binding] = None
        self._cache.clear()

    def unbind(self, binding: Binding) -> None:
        del self.bindings[binding]
        self._cache.clear()

    def route(self, key: str, message: Message) -> Targets:
        """Return each target of a message once, in binding order. The caller must not modify the result."""
        targets = self._cache.get(key)
        if targets is not None:
            return targets
        if self.type == "headers":
            headers: dict[str, Any] = message.properties.get("headers", {}) if isinstance(message, WireMessage) else {}
            return _targets(each for each in self.bindings if headers_match(each.key, headers))
        if len(self._cache) >= _CACHED_KEYS:  # keys such as `reply.<id>` never come back
            self._cache.clear()
        targets = self._cache[key] = _targets(each for each in self.bindings if self._matches(each.key, key))
        return targets

    def _matches(self, pattern: str, key: str) -> bool:
        match self.type:
            case "fanout":
                return True
            case "direct":
                return pattern == key
            case _:
                return topic_matches(pattern, key)


def _targets(bindings: Iterable[Binding]) -> Targets:
    queues, exchanges = dict[str, None](), dict[str, None]()
    for each in bindings:
        (exchanges if each.to_exchange else queues)[each.queue] = None
    return list(queues), list(exchanges)
