"""A pytest plugin that assigns tiers and timeouts, and summarizes skipped tests. CONTRIBUTING.md explains the tiers."""

import signal
from collections import Counter
from collections.abc import Generator

import pytest
from pytest_timeout import Settings

SYSTEM_FOLDERS = ("tests/clients/", "tests/integration/", "tests/swarm/")
# The first matching marker replaces the default in pyproject.toml. These tests may install tools or build images.
TIMEOUTS_S = {"slow": 3600, "swarm": 1800, "system": 600}
_TIMEOUT = pytest.StashKey[Settings]()


def pytest_itemcollected(item: pytest.Item) -> None:
    if item.nodeid.startswith(SYSTEM_FOLDERS):
        item.add_marker("system")
    for marker, seconds in TIMEOUTS_S.items():
        if item.get_closest_marker(marker) and not item.get_closest_marker("timeout"):
            item.add_marker(pytest.mark.timeout(seconds))


@pytest.hookimpl(wrapper=True)
def pytest_timeout_set_timer(item: pytest.Item, settings: Settings) -> Generator[None, bool, bool]:
    """Repeat the alarm, because an event loop can swallow its exception, and cleanup can hang as well."""
    item.stash[_TIMEOUT] = settings
    handled = yield
    remaining_s, _ = signal.getitimer(signal.ITIMER_REAL)
    signal.setitimer(signal.ITIMER_REAL, remaining_s, remaining_s)
    return handled


@pytest.hookimpl(trylast=True)
def pytest_exception_interact(node: pytest.Item | pytest.Collector) -> None:
    """Restart the timer for the teardown of a failed test. pytest-timeout cancels it on every failure."""
    if _TIMEOUT in node.stash:
        node.config.hook.pytest_timeout_set_timer(item=node, settings=node.stash[_TIMEOUT])


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter, config: pytest.Config) -> None:
    """Print one line per skip reason. pytest's `-rs` prints one per location, which is hundreds without services."""
    skipped = terminalreporter.stats.get("skipped", [])
    reasons = Counter(report.longrepr[2].removeprefix("Skipped: ") for report in skipped)
    lines = [f"{count} skipped: {reason}" for reason, count in reasons.most_common()]
    if "not system" in config.getoption("markexpr"):
        lines.append("`make test-system` runs the integration, cluster, Swarm, browser and compatibility tests.")
    if lines:
        terminalreporter.section("tests not run")
        terminalreporter.line("\n".join(lines))
