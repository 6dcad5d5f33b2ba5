"""The marks on the unset fields of pydantic models are compatible with version 0.3."""

from msgspec import json
from pydantic import BaseModel

from fogactors.wire.calls import fingerprint, from_json, to_json
from fogactors.wire.unset import without_marks


class Changes(BaseModel, extra="forbid"):
    address: str | None = None
    title: str | None = None


SENT = Changes(title="new")
RELEASED = b'{"address":null,"title":"new"}'


def test_older_readers_see_the_same_value():
    assert to_json(SENT) == b'{"address"\t:null,"title":"new"}'
    assert json.decode(to_json(SENT)) == json.decode(RELEASED)


def test_fields_from_older_writers_count_as_set():
    assert from_json(RELEASED, Changes).model_fields_set == {"address", "title"}


def test_keys_do_not_depend_on_marks():
    assert without_marks(to_json(SENT)) == RELEASED
    assert fingerprint(SENT) == "3f96ad36b5859556cd58d78ea8e1ae76"
