"""The redactor hides secrets by name, and a message's secrets wherever they are repeated."""

import json
import random
import reprlib
from urllib.parse import urlencode

import msgspec
import pydantic
import pytest

from fogactors import Service
from fogactors.console.hidden_values import restored
from fogactors.wire.redaction import Redactor
from fogactors.wire.secrets import Secrets
from tests.support.errors import raises

HIDER = Redactor(("bank.*:*", "shop.pay:card", "*[ck]ontonr*", "!page_token"))


def shown(raw, task="t"):
    return Secrets(task, raw, using=HIDER).json(raw)


@pytest.mark.parametrize(
    "key", ["Old_Password", "apiKey", "X-Api-Key", "Authorization", "client_secret", "db_pass", "api_tokens"]
)
def test_usual_name_is_hidden_by_default(key):
    assert Redactor().hides("t", key)
    assert Redactor().may_hide("t", json.dumps({key: 1}).encode())


@pytest.mark.parametrize(
    "key", ["passenger", "key", "author", "password_file", "page_token", "card", "max_tokens", "tokenizer", "secretary"]
)
def test_other_name_is_shown(key):
    assert not HIDER.hides("t", key)


@pytest.mark.parametrize(
    ("task", "raw", "expected"),
    [
        ("t", b'{"a":[{"password":{"x":["}"]}}],"card":1e400}', b'{"a":[{"password":"(hidden)"}],"card":1e400}'),
        ("t", rb'{"p\u0061ssword":"x"}', b'{"password":"(hidden)"}'),
        ("t", b'{"a":"\\"","password":"cut of', b'{"a":"\\"","password":"(hidden)"'),
        ("t", b'{"password":1,"a":"cut of', b'{"password":"(hidden)","a":"cut of'),
        ("t", b'{"db":"postgres://shop:s3cret@db/shop"}', b'{"db":"postgres://shop:(hidden)@db/shop"}'),
        ("t", b'{"db":"postgres://shop:s3cr', b'{"db":"postgres://shop:(hidden)"'),
        ("t", b'{"token":"abc-123-x","note":"used abc-123-x"}', b'{"token":"(hidden)","note":"used (hidden)"}'),
        ("shop.pay", b'{"card":1,"n":2}', b'{"card":"(hidden)","n":2}'),
        ("", b'{"card":1,"n":2}', b'{"card":"(hidden)","n":2}'),
        ("t", b'{"Kontonr":1}', b'{"Kontonr":"(hidden)"}'),
        ("t", rb'{"a":"redis:\/\/:s3cret@store"}', b'{"a":"redis://:(hidden)@store"}'),
        ("bank.send", b'{"to":"x"}', b'{"to":"(hidden)"}'),
        ("bank.send", b'"a result"', b'"(hidden)"'),
    ],
)
def test_json_is_redacted_by_key_or_task_name(task, raw, expected):
    assert shown(raw, task) == expected
    assert HIDER.may_hide(task, raw)


@pytest.mark.parametrize(("key", "is_secret"), [(b"scan", False), (b"private_key", True)])
def test_reference_is_a_secret_only_under_a_secret_name(key, is_secret):
    raw = b'{"%b":"\\u0024payload:file:%b:17:token.txt"}' % (key, b"a" * 32)
    assert Redactor().may_hide("t", raw) == is_secret


@pytest.mark.parametrize(
    "template",
    [
        "401 for https://crm.example/login?user=shop&password=%s",
        "cannot reach amqp://shop:%s@broker:5672/",
        "redis://:%s@store",
        "{'url': 'https://x.example/?api_key=%s&page=2'}",
        'Login(user="ada", password="%s")',
        '{"client_secret": "%s"}',
        '"{\\"client_secret\\": \\"%s\\"}"',
        "headers={'Authorization': 'Bearer %s'}",
        "Authorization: Basic %s",
        "X-Auth-Token: %s",
        "sent Bearer %s",
        "db:\n  DB_PASSWORD: %s\n  port: 5432",
    ],
)
def test_named_secret_in_text_is_hidden(template):
    assert "made-up" not in HIDER.text(template % "made-up@9999")


@pytest.mark.parametrize(
    "text",
    [
        "invalid token: expired",
        "InvalidToken: expired",
        "login(user, password=password)",
        "login(user, password=settings.PASSWORD)",
        "max_tokens=100 prompt_tokens=7",
        "the bearer responsibilities, as listed",
        "if password == other:",
        "GET http://localhost:8000/users/ada@example.org",
        "set FOGACTORS_CONSOLE__TOKEN_FILE=/run/secrets/token",
        "amqp://fog:***@broker",
    ],
)
def test_text_without_a_secret_is_unchanged(text):
    assert HIDER.text(text) == text


@pytest.mark.parametrize("seed", range(30))
@pytest.mark.parametrize(
    "spell",
    [
        str,
        repr,
        ascii,
        json.dumps,
        reprlib.repr,
        lambda value: repr(value.encode()),
        lambda value: urlencode({"q": value}),
        lambda value: value[:20] + "...",
    ],
)
def test_copy_of_a_secret_is_hidden_however_it_is_written(spell, seed):
    rng = random.Random(seed)
    secret = "".join(f"QZ{rng.choice('ü"\'\\ /&:😀')}{rng.choice('XYW')}" for _ in range(rng.randint(3, 20)))
    args = msgspec.json.encode({"padding": "a" * 5000, "login": {"password": secret}})
    text = Secrets("t", args).text(f"rejected {spell(secret)}")
    assert text.startswith("rejected ")
    assert "QZ" not in text


def test_short_secret_is_hidden_only_as_a_word():
    assert Secrets("t", b'{"password":123}').text("pin 123 in order 81234") == "pin (hidden) in order 81234"


class Login(pydantic.BaseModel):
    password: str

    @pydantic.field_validator("password")
    @classmethod
    def reject(cls, password: str) -> str:
        raise ValueError(f"{password} is too short")


def test_mismatch_does_not_quote_a_secret():
    @Service("shop").task(name="log_in")
    def log_in(login: Login) -> None: ...

    assert "(hidden) is too short" in log_in.mismatch(b'{"login":{"password":"made-up"}}')


def edit(old, change):
    return restored(change(shown(old)), shown(old), old)


def test_edit_keeps_hidden_values():
    old = b'{"n":1,"user":{"password":"x"},"db":"redis://:s3cret@store"}'
    assert edit(old, lambda text: text.replace(b"1", b" 2")) == old.replace(b"1", b"2")


@pytest.mark.parametrize("change", [(b'"n":1', b'"n":"(hidden)"'), (b"@store", b"@elsewhere")])
def test_edit_cannot_reveal_or_redirect_a_hidden_value(change):
    with raises(ValueError, "actual value"):
        edit(b'{"n":1,"db":"redis://:s3cret@store"}', lambda text: text.replace(*change))


def test_edit_cannot_move_a_hidden_value_between_list_items():
    old = b'[{"user":"ann","password":"a"},{"user":"bob","password":"b"}]'
    ann, bob = (b'{"user":"%b","password":"(hidden)"}' % name for name in (b"ann", b"bob"))
    for edited in (b"[%b]" % bob, b"[%b,%b]" % (bob, ann)):
        with raises(ValueError, "list"):
            restored(edited, shown(old), old)


@pytest.mark.parametrize("unit", ["a=", "token=", 'a="', "://a:", "'token':'", "\\"])
def test_long_repetitive_text_is_redacted_once(unit):
    once = HIDER.text(unit * 20_000)
    assert HIDER.text(once) == once
