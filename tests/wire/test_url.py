"""Tests that a URL can contain any password."""

from __future__ import annotations

import pytest

from fogactors.wire.url import with_quoted_login


@pytest.mark.parametrize(
    ("url", "quoted"),
    [
        (
            "amqp://u:p@ss/w?o#r:d%@h1:5672,h2/%2Ffog?cafile=/ca",
            "amqp://u:p%40ss%2Fw%3Fo%23r%3Ad%25@h1:5672,h2/%2Ffog?cafile=/ca",
        ),
        ("redis://:p%40%25 ü@h:6379/0", "redis://:p%40%25%20%C3%BC@h:6379/0"),
        ("redis://u@h", "redis://u@h"),
        ("amqp://h:5672/%2F", "amqp://h:5672/%2F"),
        ("memory://", "memory://"),
        ("nonsense", "nonsense"),
    ],
)
def test_url_credentials_are_not_percent_encoded_twice(url, quoted):
    assert with_quoted_login(url) == quoted
    assert with_quoted_login(quoted) == quoted
