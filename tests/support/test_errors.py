"""The assertion helpers reject any failure other than the expected one."""

import pytest

from fogactors.errors import ConfigError
from tests.support.errors import Mentions, raises


def test_mentions_matcher_accepts_values_in_any_order():
    assert Mentions(("slots", 2)) == "first line\nFound 2. Increase slots."


@pytest.mark.parametrize("text", ["slots", "slots 120", "slots 0.2", "slots 2.5", "max_slots 2", "slots\n2", None])
def test_mentions_matcher_rejects_partial_match(text):
    assert text != Mentions("slots", 2)


@pytest.mark.parametrize("error", [ConfigError("slots"), ConfigError("cpu", code="duplicate")])
def test_raises_helper_fails_if_error_fields_or_message_differ(error):
    with pytest.raises(AssertionError), raises(ConfigError, "slots", code="duplicate"):
        raise error
