"""Test the `[uplink]` settings."""

from pathlib import Path

import pytest

from fogactors.config.settings import center_settings, load
from fogactors.errors import ConfigError


@pytest.mark.parametrize(
    ("broker", "store"),
    [
        ("amqp://north:secret@a,b/%2Ffog", "redis://north:secret@a:6379/0"),
        ("amqps://north:secret@[::1]?cafile=/ca.pem", "rediss://north:secret@[::1]:6379/0?ssl_ca_certs=/ca.pem"),
        ("amqp://up:secret@a:4000", "amqp://up:secret@a:4000"),
    ],
)
def test_store_url_defaults_to_host_of_broker(broker, store):
    center = center_settings(load(None, {"FOGACTORS_UPLINK__URL": broker}, default_ok=True))
    assert (center.bus.url, center.store.url) == (broker, store)


@pytest.mark.parametrize(
    ("key", "value"),
    [("url", "secret"), ("url", "amqp://a:secret@b:x"), ("store_url", "http://a"), ("events", '["a b"]')],
)
def test_invalid_setting_is_rejected_without_showing_password(key, value):
    with pytest.raises(ConfigError) as raised:
        load(None, {f"FOGACTORS_UPLINK__{key.upper()}": value}, default_ok=True)
    assert raised.value.key == f"uplink.{key}"
    assert "secret" not in str(raised.value)


def test_metered_link_applies_only_to_center():
    sample = Path(__file__).parents[2] / "actors.toml"
    site = load(sample, {"FOGACTORS_UPLINK__URL": "amqp://a", "FOGACTORS_NODE__LINK": "metered"}, default_ok=True)
    assert center_settings(site).heartbeat.interval_s > site.heartbeat.interval_s
