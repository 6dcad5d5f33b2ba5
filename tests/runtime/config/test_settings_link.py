"""The defaults that `[node] link` selects."""

import pytest

from fogactors.runtime.config.settings import Settings, load

METERED = {"FOGACTORS_NODE__LINK": "metered"}
REMOTE = {"FOGACTORS_URL": "amqp://up:password@center"}


@pytest.fixture(autouse=True)
def _without_file(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def intervals(settings: Settings) -> tuple[float, ...]:
    beat = settings.heartbeat
    return beat.interval_s, beat.ttl_s, settings.metrics.interval_s, settings.executor.watchdog_s


@pytest.mark.parametrize(
    ("explicit", "expected"),
    [
        ({}, (180, 540, 600, 600)),
        ({"FOGACTORS_METRICS__INTERVAL_S": "10", "FOGACTORS_EXECUTOR__WATCHDOG_S": "5"}, (180, 540, 10, 5)),
        ({"FOGACTORS_HEARTBEAT__INTERVAL_S": "600"}, (600, 1800, 600, 600)),
        ({"FOGACTORS_HEARTBEAT__TTL_S": "90"}, (30, 90, 600, 600)),
    ],
)
def test_explicit_settings_override_metered_defaults(explicit, expected):
    assert intervals(load(None, METERED | REMOTE | explicit, default_ok=True)) == expected


@pytest.mark.parametrize("env", [METERED, REMOTE])
def test_embedded_broker_and_unmetered_link_keep_defaults(env):
    settings = load(None, env, default_ok=True)
    assert intervals(settings) == intervals(Settings())
    assert not settings.timings.is_metered
