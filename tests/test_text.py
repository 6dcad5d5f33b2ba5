"""Text that somebody else wrote reaches neither a terminal nor a log as anything but text."""

import json
import logging
from datetime import UTC, datetime

import pytest

from fogactors.messaging.log_events import RequestFailed
from fogactors.tasks.event_log import log_event
from fogactors.text import printable, printable_json

HOSTILE = ["\x1b[2J", "a\nb", "\x9b31m", "\u202eevil", "\x7f", "\u2028"]


@pytest.mark.parametrize("text", [*HOSTILE, "\ud800"])
def test_no_character_is_left_that_a_terminal_would_obey(text):
    assert printable(text).isprintable()


@pytest.mark.parametrize("text", HOSTILE)
def test_json_is_escaped_and_means_the_same(text):
    safe = printable_json(json.dumps({text: [text]}, ensure_ascii=False))
    assert safe.isprintable()
    assert json.loads(safe) == {text: [text]}


def test_an_error_from_a_message_cannot_forge_a_line_of_the_log(caplog):
    error, traceback = "no\nERROR forged", "a\n  b\x1b[2J"
    fact = RequestFailed(
        at=datetime.now(UTC), path="a", service="shop", request_id="1", error=error, traceback=traceback
    )
    log_event(fact)
    assert caplog.records[0].levelno == logging.WARNING
    assert caplog.text.splitlines()[1:] == ["a", "  b\\x1b[2J"]
