"""Read, check and extend `.env`, the logins and passwords of the stack. The shell-script scheduler's file works, too.

Values are never printed, not even in an error, and only the owner can read the file that is written.
"""

from __future__ import annotations

import os
import re
import secrets
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Final

from fogactors.errors import ConfigError
from swarm.dotenv import Assignment, parse

COOKIE: Final = "RABBITMQ_ERLANG_COOKIE"
PREFIX: Final = "FOG_"

PASSWORDS: Final[Mapping[str, str]] = {
    "REDIS_PASS": "redis_password",
    COOKIE: "erlang_cookie",
    "MQ_ADMIN_PASS": "admin_password",
    "MQ_NODE1_PASS": "worker1_password",
    "MQ_NODE2_PASS": "worker2_password",
    "MQ_NODE3_PASS": "worker3_password",
    "FOG_OPERATOR_PASS": "operator_password",
    "FOG_SENTINEL_PASS": "sentinel_password",
    "FOG_REAPER_PASS": "reaper_password",
    "FOG_METRICS_PASS": "metrics_password",
    "FOG_SUBMITTER_PASS": "submitter_password",
    "FOG_CONSOLE_TOKEN": "console_token",
}
"""Variable to the secret's key, which is also the name of its file in containers. Those with `FOG_` are new: each role
has its own user."""

LOGINS: Final[Mapping[str, str]] = {
    "MQ_ADMIN_USER": "admin",
    "MQ_NODE1_WORKER": "worker1",
    "MQ_NODE2_WORKER": "worker2",
    "MQ_NODE3_WORKER": "worker3",
}
"""Variable to its default."""

_OTHERS: Final[tuple[str, ...]] = ("operator", "sentinel", "reaper", "metrics", "submitter", "redis")
_LOGIN: Final = re.compile(r"[A-Za-z0-9][A-Za-z0-9_-]{0,62}")
_SHORTEST: Final = 12
_PLACEHOLDER: Final = re.compile(
    r"your[_-]|(change|replace)[_-]?(me|this|it)|example|placeholder|[_-]here$|^worker\d_|^<.*>$|^(?P<one>.)(?P=one)*$"
    r"|^(pass(word|wd|wort)?|passw0rd|secret|guest|admin|root|user|test|todo|default|redis|rabbitmq|fogactors)\d*$",
    re.IGNORECASE,
)
"""Values from examples, and common passwords. The patterns are too long or anchored to match a random password."""
_BITS: Final = 192


def read_env(path: Path, environment: Mapping[str, str] = os.environ) -> dict[str, str]:
    """Return the file's variables with the values that docker compose reads from it; none when there is no file.

    Raises:
        ConfigError: The file, the line and what is wrong with it, but no value. Compose reads a variable that is not
            set as an empty text. In a variable of the stack this is refused: a password with a `$` would lose its end.
    """
    found: dict[str, str] = {}
    for each in _assignments(path, _text(path), environment):
        if not each.is_complete and _is_ours(each.name):
            raise ConfigError(
                f"{path}: line {each.line}: {each.name}: a variable that it refers to is not set; set it, or write $$ "
                "where a dollar sign is meant"
            )
        if each.value is not None:
            found[each.name] = each.value
    return found


def _text(path: Path) -> str:
    """Return the file's text, with any bytes that are not UTF-8 kept as they are: comments may have them."""
    try:
        return path.read_bytes().decode("utf-8-sig", "surrogateescape")
    except FileNotFoundError:
        return ""
    except OSError as error:
        raise ConfigError(f"{path} cannot be read: {error.strerror}") from None


def _assignments(path: Path, text: str, environment: Mapping[str, str] = os.environ) -> list[Assignment]:
    try:
        return list(parse(text, environment))
    except ValueError as error:
        raise ConfigError(f"{path}: {error}") from None


def _is_ours(name: str) -> bool:
    return name in PASSWORDS or name in LOGINS or name.startswith(PREFIX)


def values_of(file: Mapping[str, str], environment: Mapping[str, str]) -> dict[str, str]:
    """Merge the variables: the environment wins over the file, as in docker's own tools, and unset logins get their
    defaults. Raises `ConfigError` for a value that the servers would refuse."""
    ours = {name: value for name, value in environment.items() if _is_ours(name)}
    # An empty password is kept, and refused by `deploy`: replacing it would hide a mistake.
    given = {name: value for name, value in {**file, **ours}.items() if value or name in PASSWORDS}
    # The executors' image has a version of its own, so that new tasks do not restart the brokers.
    values = {**LOGINS, "FOG_TASKS_VERSION": given.get("FOG_VERSION", "latest"), **given}
    for name in PASSWORDS:
        value = values.get(name, "")
        if value.startswith("# "):
            text = "the comment behind the = is its value, as docker compose reads it; put it on a line of its own"
            raise ConfigError(f"{name}: {text}")
        if re.search(r"[^\x21-\x7e]", value):
            raise ConfigError(f"{name}: has a space, a control character or one outside ASCII; use others")
    if len(values.get(COOKIE, "")) > 255:
        raise ConfigError(f"{COOKIE}: is longer than the 255 characters that Erlang takes")
    taken: dict[str, str] = dict.fromkeys(_OTHERS, "another user of the stack")
    for name in LOGINS:
        login = values[name]
        if not _LOGIN.fullmatch(login):
            raise ConfigError(f"{name}: expected at most 63 letters, digits, - and _, got {login!r}")
        if login in taken:
            raise ConfigError(f"{name}: {login!r} is the login of {taken[login]} as well")
        taken[login] = name
    return values


def placeholders(values: Mapping[str, str]) -> list[str]:
    """Return the names of the passwords that are empty or an example's value."""
    return [name for name in PASSWORDS if name in values and (not values[name] or _PLACEHOLDER.search(values[name]))]


def check_passwords(values: Mapping[str, str]) -> None:
    """Raise `ConfigError` when there are placeholders among the passwords."""
    if names := placeholders(values):
        renew = " ".join(f"--renew {name}" for name in names)
        raise ConfigError(
            f"{', '.join(names)}: empty or a placeholder; `make secrets ARGS='{renew}'` makes strong passwords"
        )


def warnings(values: Mapping[str, str]) -> list[str]:
    """Return a line for each password that could be guessed."""
    examples = placeholders(values)
    found: list[str] = []
    for name in PASSWORDS:
        value = values.get(name)
        if value is None or (name not in examples and len(value) >= _SHORTEST):
            continue
        short = f"has fewer than {_SHORTEST} characters"
        what = "is empty" if not value else "is a placeholder" if name in examples else short
        found.append(f"{name} {what}; `make secrets ARGS='--renew {name}'` makes a strong one")
    return found


def generated(names: Iterable[str]) -> dict[str, str]:
    """Return a new password for each name: 192 random bits in characters that never need quoting."""
    return {name: secrets.token_urlsafe(_BITS // 8) for name in names}


def add_values(path: Path, values: Mapping[str, str]) -> Path | None:
    """Set variables in the file and leave all else in it as it is. A crash leaves the old file or the new one.

    Args:
        values: Name to value, in characters that need no quoting. They replace the values that the file has for these
            names, or are appended.

    Returns:
        The copy of the old file, beside it; None when there was none.

    Raises:
        ConfigError: The file cannot be read or written.
    """
    if not values:
        return None
    target = path.resolve()  # a link stays a link, and the copy is where the file is
    old = _text(target)
    text = old or "# Logins and passwords of the stack; keep it as a secret. docs/swarm.md says what each is for.\n"
    present = [each for each in _assignments(path, old) if each.name in values]
    for each in reversed(present):
        text = f"{text[: each.start]}{each.name}={values[each.name]}{text[each.end :]}"
    newline = "\r\n" if "\r\n" in text else "\n"
    if not text.endswith("\n"):
        text += newline
    replaced = {each.name for each in present}
    text += "".join(f"{name}={value}{newline}" for name, value in values.items() if name not in replaced)
    try:
        copy = _copy(target) if target.exists() else None
        fresh = target.with_name(f"{target.name}.new")
        fresh.unlink(missing_ok=True)
        _write(fresh, text.encode("utf-8", "surrogateescape"))
        fresh.replace(target)
    except OSError as error:
        raise ConfigError(f"{path} cannot be written: {error.strerror or error}") from None
    return copy


def _copy(path: Path) -> Path:
    """Copy the file to the first free name of `.env.bak1`, `.env.bak2` and so on."""
    number = 1
    while (copy := path.with_name(f"{path.name}.bak{number}")).exists():
        number += 1
    _write(copy, path.read_bytes())
    return copy


def _write(path: Path, content: bytes) -> None:
    """Create a file that only its owner can read. Raises `FileExistsError` instead of overwriting one."""
    with os.fdopen(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "wb") as file:
        file.write(content)
        file.flush()
        os.fsync(file.fileno())
