"""What can go wrong, and what a test does about it."""

import os
from pathlib import Path
from typing import NoReturn

import pytest

# `python -m tests.services run` uses this variable to pass on the reason why it could not start the services.
UNAVAILABLE = "FOGACTORS_TEST_UNAVAILABLE"


class ServiceUnavailable(Exception):
    """This machine cannot run the service; the message says in one line what is missing."""


class ServiceFailed(Exception):
    """The service can run here and did not; the message ends with the tail of its log."""


def skip_or_fail(error: ServiceUnavailable) -> NoReturn:
    """Skip on a laptop, fail where CI=true: there a missing service would hide every test that needs it."""
    if os.environ.get("CI", "").lower() == "true":
        pytest.fail(str(error), pytrace=False)
    pytest.skip(str(error))


def service_url(variable: str) -> str:
    """Return a shared service's URL from an environment variable. Skip or fail the test if it is not set."""
    if url := os.environ.get(variable):
        return url
    hint = f"{variable} is not set; use `make test` or `python -m tests.services run -- COMMAND`"
    skip_or_fail(ServiceUnavailable(os.environ.get(UNAVAILABLE, hint)))


def tail(path: Path, lines: int = 25) -> str:
    """The last lines of a log, for an error message; empty where there is no log yet."""
    try:
        text = path.read_text(encoding="utf-8", errors="replace")
    except OSError:
        return ""
    return "\n".join(text.splitlines()[-lines:])
