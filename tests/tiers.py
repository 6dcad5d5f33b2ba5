"""A pytest plugin that assigns tiers and timeouts, and summarizes skipped tests. CONTRIBUTING.md explains the tiers."""

from collections import Counter

import pytest

SYSTEM_FOLDERS = ("tests/clients/", "tests/integration/", "tests/swarm/")
# The first matching marker replaces the default in pyproject.toml. These tests may install tools or build images.
TIMEOUTS_S = {"slow": 3600, "swarm": 1800, "system": 600}


def pytest_itemcollected(item: pytest.Item) -> None:
    if item.nodeid.startswith(SYSTEM_FOLDERS):
        item.add_marker("system")
    for marker, seconds in TIMEOUTS_S.items():
        if item.get_closest_marker(marker) and not item.get_closest_marker("timeout"):
            item.add_marker(pytest.mark.timeout(seconds))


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
