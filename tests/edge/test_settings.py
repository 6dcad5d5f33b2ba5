"""Test the `[uplink]` settings."""

from pathlib import Path

import pytest

from fogactors.errors import ConfigError
from fogactors.runtime.config.settings import center_settings, load
from fogactors.runtime.config.token import encode_token

TOKEN = encode_token("amqps://site.north:secret@a,b/%2Ffog")


def test_token_provides_the_name_and_the_broker():
    settings = load(None, {"FOGACTORS_UPLINK__TOKEN": TOKEN}, default_ok=True)
    assert (settings.node.name, center_settings(settings).bus.url) == ("north", "amqps://site.north:secret@a,b/%2Ffog")


@pytest.mark.parametrize(
    ("key", "value"), [("token", "secret"), ("token", TOKEN[:-3]), ("token", "fog1.secret"), ("events", '["a b"]')]
)
def test_invalid_setting_is_rejected_without_showing_password(key, value):
    with pytest.raises(ConfigError) as raised:
        load(None, {f"FOGACTORS_UPLINK__{key.upper()}": value}, default_ok=True)
    assert raised.value.key == f"uplink.{key}"
    assert "secret" not in str(raised.value)


def test_metered_link_applies_only_to_center():
    sample = Path(__file__).parents[2] / "actors.toml"
    site = load(sample, {"FOGACTORS_UPLINK__TOKEN": TOKEN, "FOGACTORS_NODE__LINK": "metered"}, default_ok=True)
    assert center_settings(site).heartbeat.interval_s > site.heartbeat.interval_s
