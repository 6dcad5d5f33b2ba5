"""Errors from test services, and helpers that skip or fail the affected test."""

import os
from pathlib import Path
from typing import NoReturn

import pytest

# `python -m tests.services run` uses this variable to pass on the reason why it could not start the services.
UNAVAILABLE = "FOGACTORS_TEST_UNAVAILABLE"


class ServiceUnavailable(Exception):
    """This machine cannot run the service. The one-line message explains what is missing."""


class ServiceFailed(Exception):
    """The service is supported on this machine but failed. The message ends with the last lines of its log."""


def skip_or_fail(error: ServiceUnavailable) -> NoReturn:
    """Skip the test, or fail it if CI=true, so that a missing service cannot silently disable tests in CI."""
    if os.environ.get("CI", "").lower() == "true":
        pytest.fail(str(error), pytrace=False)
    pytest.skip(str(error))


def service_url(variable: str) -> str:
    """Return a shared service's URL from an environment variable. Skip or fail the test if it is not set."""
    if url := os.environ.get(variable):
        return url
    commands = "`make test-system` or `python -m tests.services run -- COMMAND`"
    hint = f"{variable} is not set; tests with the `services` marker get it from {commands}"
    skip_or_fail(ServiceUnavailable(os.environ.get(UNAVAILABLE, hint)))


def tail(path: Path, lines: int = 25) -> str:
    """Return the last lines of a log for an error message, or an empty string if the log does not exist yet."""
    try:
        text = path.read_text(encoding="utf-8", errors="replace")
    except OSError:
        return ""
    return "\n".join(text.splitlines()[-lines:])
