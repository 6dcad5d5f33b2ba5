"""Interrupt blocking calls with signals. `tests/features/messaging/test_signals.py` tests whole programs."""

import os
import signal
import time

import anyio
import anyio.to_thread
import pytest

from fogactors.core.signals import receiving_signals, stopped_by_signals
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


@pytest.mark.system
@pytest.mark.filterwarnings("ignore:.*use of fork:DeprecationWarning")
def test_forked_child_gets_the_original_signal_handlers():
    with stopped_by_signals(lambda reason: None):
        if (child := os.fork()) == 0:
            os._exit(0 if signal.getsignal(signal.SIGTERM) == signal.SIG_DFL else 1)
    assert os.waitpid(child, 0) == (child, 0)


@pytest.mark.system
@pytest.mark.filterwarnings("ignore:.*use of fork:DeprecationWarning")
@pytest.mark.parametrize("use_uvloop", [False, True])
def test_terminating_forked_child_does_not_signal_parent(use_uvloop):
    def fork_and_terminate() -> int:
        if (child := os.fork()) == 0:
            time.sleep(5)
            os._exit(0)
        os.kill(child, signal.SIGTERM)  # This usually arrives before the child has reset its handlers.
        assert not signal.pthread_sigmask(signal.SIG_BLOCK, ())
        return os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])

    async def main() -> None:
        with receiving_signals() as signals:
            assert await anyio.to_thread.run_sync(fork_and_terminate) == -signal.SIGTERM
            signal.raise_signal(signal.SIGINT)
            assert await anext(signals) == signal.SIGINT

    anyio.run(main, backend_options={"use_uvloop": use_uvloop})
