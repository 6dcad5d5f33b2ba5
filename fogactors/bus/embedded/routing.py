"""Find the queues for a message: the matching of AMQP 0-9-1's exchanges, without a broker."""

from __future__ import annotations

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


class Router:
    """One exchange: its bindings, and the queues that a key leads to, each once and in the order of
    binding. `auto_delete` deletes it with its last binding."""

    __slots__ = ("_bindings", "_known", "auto_delete", "exchange_routes", "is_internal", "type")

    def __init__(self, exchange: Exchange, *, auto_delete: bool = False) -> None:
        self.type: Final = exchange.type
        self.auto_delete = auto_delete
        self.is_internal = False
        """Whether only other exchanges may send to it."""
        self.exchange_routes: Router | None = None
        """The bindings to other exchanges."""
        self._bindings: dict[tuple[str, str], None] = {}
        self._known: dict[str, tuple[str, ...]] = {}

    def part(self, binding: Binding) -> Router:
        """Return where a binding belongs: here, or among those to exchanges."""
        if not binding.to_exchange:
            return self
        if self.exchange_routes is None:
            self.exchange_routes = type(self)(Exchange("", self.type))
        return self.exchange_routes

    def bind(self, key: str, queue: str) -> None:
        """Idempotent, as in AMQP."""
        self._bindings[key, queue] = None
        self._known.clear()

    def bound(self, key: str, queue: str) -> bool:
        return (key, queue) in self._bindings

    def unbind(self, key: str, queue: str) -> bool:
        """Remove a binding. Return whether there was one."""
        existed = self.bound(key, queue)
        self._bindings.pop((key, queue), None)
        self._known.clear()
        return existed

    @property
    def is_bound(self) -> bool:
        """Return whether it leads to a queue or to another exchange."""
        return bool(self._bindings) or (self.exchange_routes is not None and self.exchange_routes.is_bound)

    @property
    def bindings(self) -> tuple[tuple[str, str], ...]:
        """All pairs of a key and a queue."""
        return tuple(self._bindings)

    def keys_of(self, queue: str) -> list[str]:
        """Return the keys by which a queue is bound."""
        return [key for key, name in self._bindings if name == queue]

    def route(self, key: str, message: Message) -> tuple[str, ...]:
        """Return the names of the queues for a message."""
        known = self._known.get(key)
        if known is None:
            if len(self._known) >= _CACHED_KEYS:  # keys such as `reply.<id>` never come back
                self._known.clear()
            known = self._known[key] = tuple(
                dict.fromkeys(queue for pattern, queue in self._bindings if self._matches(pattern, key))
            )
        return known

    def _matches(self, pattern: str, key: str) -> bool:
        match self.type:
            case "fanout":
                return True
            case "direct":
                return pattern == key
            case _:
                return topic_matches(pattern, key)


class HeadersRouter(Router):
    """An exchange that routes by the headers of a message instead of its key."""

    __slots__ = ()

    def route(self, key: str, message: Message) -> tuple[str, ...]:
        headers: dict[str, Any] = message.properties.get("headers", {}) if isinstance(message, WireMessage) else {}
        return tuple(dict.fromkeys(queue for pattern, queue in self.bindings if headers_match(pattern, headers)))
