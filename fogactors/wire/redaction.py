"""Recognize secrets by their names, in JSON and in text, and hide them from people.

Only what is displayed is redacted: the history, logs, errors and output. Messages, results, steps, states and dead
letters stay exact. `fogactors.wire.secrets` also hides a message's secrets where they appear without their names.
"""

import re
from collections.abc import Iterable, Iterator
from fnmatch import fnmatchcase
from functools import lru_cache, partial
from typing import Final, NamedTuple

import msgspec

from fogactors.wire.url import PARAMETER_VALUE

HIDDEN: Final = "(hidden)"
HIDDEN_JSON: Final = f'"{HIDDEN}"'.encode()

_PLACEHOLDERS: Final = (HIDDEN, HIDDEN.removesuffix(")"), "***")
"""The values that are already hidden. An unquoted value ends before a closing parenthesis."""
_USUAL_NAMES: Final = re.compile(
    r"passw(or)?d|passphrase|(^|_)(pwd|pass)$|secret|token|credential|authorization|cookie"
    r"|(api|private|access|signing|encryption)[-_]?key|session[-_]?id"
)
_SIMILAR_NAMES: Final = re.compile(
    r"(max|min|num|new|total|prompt|completion|input|output|cached|reasoning)[-_]?tokens"
    r"|token[-_]?(count|limit|type|usage)|tokeni[sz]|secretar"
)
"""The parts of names that resemble `_USUAL_NAMES`, but do not indicate a secret."""
_CLUES: Final = (
    *("pass", "pwd", "secret", "token", "credential", "authorization", "cookie", "key", "session"),
    *("bearer ", "://", "\\u", "\\/"),
)
"""JSON that has a usual name, a header or a URL contains one of these texts, or an escape that may disguise one."""
_LOCATIONS: Final = ("_file", "_path")
"""The suffixes of names that specify where a secret is, as in `password_file`."""
_MAX_CACHED_KEYS: Final = 4096
_MAX_CACHED_KEY_LENGTH: Final = 100

_STRING: Final = re.compile(rb'("(?:[^"\\]++|\\.?)*+"?)(\s*+:\s*+)?', re.DOTALL)
"""A complete or truncated JSON string. A string followed by a colon is an object key."""
_SCALAR: Final = re.compile(rb'"(?:[^"\\]++|\\.?)*+"?|[^\s,:\[\]{}"]++', re.DOTALL)
_TOKEN: Final = re.compile(rb"%b|[\[\]{}]" % _SCALAR.pattern, re.DOTALL)
_REFERENCE: Final = b'"\\u0024payload:'

_COMPLETE_REFERENCE: Final = re.compile(rb'"\\u0024payload:[\w%.~:-]*+"(?!\s*:)')
_COMPLETE_STRING: Final = re.compile(rb'"(?:[^"\\]++|\\.)*+"', re.DOTALL)

_CUT_PASSWORD: Final = re.compile(r"(://[^\s:@/]*+:)[^\s@/]++$")
_URL_PASSWORD: Final = re.compile(
    r"(://(?!\[?user:password@\]?host)[^\s:@/\"']*+:)"  # Error messages give this login as an example.
    r"([^\s\"'/]+(?=@)"  # A password extends to the last @ before the path.
    r"|(?!\d+[/?#])[^\s\"']{1,200}(?=@))"  # If it is not a port number, it may contain a slash.
)
_NAME: Final = re.compile(r"""(?<![\w-])([\w-]++)(?:\\?["']\s*+:\s*+|\s*+=\s*+|: ++)""")
"""A name in a query string, a call, or the text of a dictionary or of JSON."""
_VALUE: Final = re.compile(
    r"""b?(?P<quote>\\?["'])(?P<quoted>(?:(?!(?P=quote))(?:\\.|.))*+)|(?<==)(?P<bare>(?!=)[^\s&,;'")]++)"""
)
"""The value that follows a name. After a colon, it must be quoted, so that prose such as `token: expired` is kept."""
_SETTING_LINE: Final = re.compile(r"(?m)^[ \t]*+(?:- )?([a-z\d_-]++|[A-Z\d_-]++): ++([^\s\"']\S*+)[ \t\r]*+$")
"""A line of YAML or a similar listing. Unlike prose, it has only a name and a value. `InvalidToken` is not a name."""
_HEADER_VALUE: Final = re.compile(
    r"(?i)\b((?:authorization|cookie|x-[\w-]{0,40}(?:api-?key|token|secret)): *+)([^\n\"']+)"
)
_BEARER_TOKEN: Final = re.compile(r"\b((?i:bearer) ++)(?![a-z]{1,20}+\b[.,]?(?!\S))([^\s\"']{12,}+)")
"""A token after the word "bearer", unless it is a lowercase word."""


class _Rule(NamedTuple):
    task: str
    key: str
    hides: bool


class Redactor:
    """A filter that hides the values of the usual secret names, and the passwords in URLs.

    Args:
        patterns: Further keys to hide, as `KEY` or `TASK:KEY`, with `*` as a wildcard. A pattern that starts with `!`
            shows its keys instead. The last matching pattern applies.
    """

    def __init__(self, patterns: Iterable[str] = ()) -> None:
        self.patterns = tuple(patterns)
        self._rules: list[_Rule] = []
        for pattern in reversed(self.patterns):
            task, _, key = pattern.removeprefix("!").rpartition(":")
            self._rules.append(_Rule(task or "*", key.lower(), hides=not pattern.startswith("!")))
        # A key that matches a pattern contains the pattern's longest literal part.
        keys = (rule.key.partition("[")[0] for rule in self._rules if rule.hides and rule.key != "*")
        self._clues = (*_CLUES, *(max(re.split(r"[*?]", key), key=len) for key in keys))
        self._cached_matches = lru_cache(_MAX_CACHED_KEYS)(self._matches)

    def hides(self, task: str, key: str) -> bool:
        """Return whether a key's value is hidden.

        If `task` is empty, the data may be a copy of any task's argument. The patterns of all tasks then apply, except
        those such as `TASK:*`, which name no key.
        """
        if len(key) < _MAX_CACHED_KEY_LENGTH:
            return self._cached_matches(task, key)
        return self._matches(task, key)

    def _matches(self, task: str, key: str) -> bool:
        key = key.lower()
        for rule in self._rules:
            applies = fnmatchcase(task, rule.task) if task else rule.task == "*" or (rule.hides and rule.key != "*")
            if applies and fnmatchcase(key, rule.key):
                return rule.hides
        return _USUAL_NAMES.search(_SIMILAR_NAMES.sub("", key)) is not None and not key.endswith(_LOCATIONS)

    def hides_everything(self, task: str) -> bool:
        """Return whether a pattern hides all the values of a task."""
        return self.hides(task, "")

    # -- text

    def text(self, text: str, task: str = "") -> str:
        """Hide the passwords in URLs, and the values that follow a secret name."""
        parts: list[str] = []
        position = 0
        for start, end in self._spans_in_text(task, text):
            parts += text[position:start], HIDDEN
            position = end
        return "".join([*parts, text[position:]])

    def _spans_in_text(self, task: str, text: str) -> Iterator[tuple[int, int]]:
        """Yield the start and the end of each secret in a text, in order and without overlaps."""
        patterns = _URL_PASSWORD, _HEADER_VALUE, _BEARER_TOKEN
        spans = [match.span(2) for pattern in patterns for match in pattern.finditer(text)]
        spans += self._named_spans("" if self.hides_everything(task) else task, text)
        last_end = 0
        for start, end in sorted(spans):
            if end > max(start, last_end) and text[start:end] not in _PLACEHOLDERS:
                yield max(start, last_end), end
                last_end = end

    def _named_spans(self, task: str, text: str) -> Iterator[tuple[int, int]]:
        yield from (line.span(2) for line in _SETTING_LINE.finditer(text) if self.hides(task, line[1]))
        position = 0
        while name := _NAME.search(text, position):
            position = name.end()
            value = _VALUE.match(text, position) if self.hides(task, name[1]) else None
            # A line of a traceback may have `password=password` or `password=settings.PASSWORD`.
            if value is not None and (value["bare"] or "").rpartition(".")[2].lower() != name[1].lower():
                yield value.span("bare" if value["bare"] else "quoted")
                position = value.end()

    # -- JSON

    def may_hide(self, task: str, raw: bytes) -> bool:
        """Return whether JSON may have a secret. This is much faster than finding one."""
        if self._rules and self.hides_everything(task):
            return bool(raw)
        if _REFERENCE in raw:  # Its escape and its colons would be taken as clues.
            raw = _COMPLETE_REFERENCE.sub(b'""', raw)
        if b'"' not in raw or not any(map(raw.decode(errors="replace").lower().__contains__, self._clues)):
            return False
        return any(self._may_hide_string(task, *string) for string in set(_STRING.findall(raw)))

    def _may_hide_string(self, task: str, string: bytes, colon: bytes) -> bool:
        if colon:
            return self.hides(task, _decoded(string))
        return _may_have_secret(string) is not None

    def json(self, raw: bytes, task: str = "") -> bytes:
        """Hide the secrets in JSON, which may be truncated."""
        if raw and self.hides_everything(task) and not raw.startswith(b"{"):
            return HIDDEN_JSON
        parts: list[bytes] = []
        position = 0
        for start, end, is_secret in self._spans_in_json(task, raw):
            shown = HIDDEN_JSON if is_secret else _respelled(raw[start:end], partial(self.text, task=task))
            parts += raw[position:start], shown
            position = end
        return b"".join([*parts, raw[position:]])

    def secrets_in(self, task: str, raw: bytes) -> Iterator[str]:
        """Yield the strings and numbers that `json` would hide."""
        is_all_hidden = self.hides_everything(task)
        for start, end, is_secret in [(0, len(raw), True)] if is_all_hidden else self._spans_in_json(task, raw):
            for match in _SCALAR.finditer(raw, start, end):
                is_key = raw.startswith(b":", match.end())
                if is_key or match[0] in (b"true", b"false", b"null", HIDDEN_JSON):
                    continue
                value = _decoded(match[0])
                if is_secret:
                    yield value
                yield from (value[first:last] for first, last in self._spans_in_text(task, value))

    def _spans_in_json(self, task: str, raw: bytes) -> Iterator[tuple[int, int, bool]]:
        """Yield the start and the end of each secret value, with true, and of each string to examine, with false."""
        position = 0
        while match := _STRING.search(raw, position):
            string, colon = match.groups()
            position = match.end()
            if b"\\" in string or _may_have_secret(string):
                yield *match.span(1), False
            if colon and self.hides(task, _decoded(string)):
                position = _value_end(raw, position)
                yield match.end(), position, True


_may_have_secret: Final = re.compile(rb"""://|=[^="]|[a-zA-Z'"] ?:|(?i:bearer) """).search


def _value_end(raw: bytes, start: int) -> int:
    """Return the end of the JSON value at `start`, or of the data if the value is truncated."""
    depth = 0
    for token in _TOKEN.finditer(raw, start):
        depth += (token[0] in (b"[", b"{")) - (token[0] in (b"]", b"}"))
        if depth <= 0:
            return token.end()
    return len(raw)


def _decoded(scalar: bytes) -> str:
    """Return the text of a number or of a JSON string, which may be truncated."""
    if b"\\" not in scalar:
        return scalar.strip(b'"').decode(errors="replace")
    # A truncated string may end with up to two incomplete escape sequences.
    for candidate in (scalar, *(scalar[: len(scalar) - cut] + b'"' for cut in range(12))):
        try:
            return msgspec.json.decode(candidate, type=str)
        except ValueError:
            continue
    return scalar.strip(b'"').decode(errors="replace")


def _respelled(string: bytes, change: partial[str]) -> bytes:
    """Change a JSON string. This also removes needless escapes, so that a search for `ü` finds `\\u00fc`."""
    if string.startswith(_REFERENCE):  # The escape is what distinguishes a reference from a string.
        return string
    text = _decoded(string)
    if not _COMPLETE_STRING.fullmatch(string):
        text = _CUT_PASSWORD.sub(rf"\1{HIDDEN}", text)
    return msgspec.json.encode(change(text))


# -- settings

# Match up to the last @, because the password itself may contain an @. It is safer to hide too much than too little.
_SETTING_PASSWORD: Final = re.compile(r"((?:://|^)[^:@/\s]*:(?!//)).*(@)", re.DOTALL)
_SETTING_PARAMETER: Final = re.compile(rf"([?&]\w*(?:password|passwd|secret|token)=){PARAMETER_VALUE}", re.IGNORECASE)


def without_password(url: str) -> str:
    """Replace the password in a setting with `***`. The setting may be a malformed URL, but not a longer text."""
    return _SETTING_PASSWORD.sub(r"\1***\2", _SETTING_PARAMETER.sub(r"\1***", url))
