"""Tests for interrupting blocking calls with signals. `tests/messaging/test_signals.py` tests whole programs."""

import os
import signal

import pytest

from fogactors.core.signals import stopped_by_signals
from tests.support.errors import Mentions


def test_signal_handlers_stay_installed_until_last_wait_ends():
    stopped = []
    first, second = stopped_by_signals(stopped.append), stopped_by_signals(stopped.append)
    first.__enter__()
    second.__enter__()
    first.__exit__(None, None, None)
    signal.raise_signal(signal.SIGTERM)
    second.__exit__(None, None, None)
    assert stopped == [Mentions("SIGTERM")]
    assert signal.getsignal(signal.SIGTERM) == signal.SIG_DFL


@pytest.mark.filterwarnings("ignore:.*use of fork:DeprecationWarning")
def test_forked_child_gets_the_original_signal_handlers():
    with stopped_by_signals(lambda reason: None):
        if (child := os.fork()) == 0:
            os._exit(0 if signal.getsignal(signal.SIGTERM) == signal.SIG_DFL else 1)
    assert os.waitpid(child, 0) == (child, 0)
