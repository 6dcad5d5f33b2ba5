"""Tests of `[dlq]` and its nested table for each dead letter reason."""

from typing import get_args

import pytest
from msgspec.structs import fields

from fogactors.errors import ConfigError
from fogactors.features.deadletters.policy import DlqConfig, DlqPolicy
from fogactors.runtime.config.settings import Settings, load
from fogactors.runtime.config.topology import topology_of
from fogactors.runtime.connect import connect
from fogactors.runtime.program import role_context
from fogactors.wire.messages import Reason
from fogactors.wire.topology import DLQ_STREAM
from tests.support.errors import Mentions


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    return tmp_path


def read(folder, text, env=None):
    (folder / "actors.toml").write_text(text)
    return load(None, env or {}, default_ok=False)


def test_every_dead_letter_reason_has_config_table():
    tables = [each.name for each in fields(DlqConfig) if isinstance(getattr(DlqConfig(), each.name), DlqPolicy)]
    assert tables == list(get_args(Reason))


def test_nested_table_overrides_only_specified_keys(folder):
    text = "[dlq]\nretention_s = 86_400\n[dlq.failed]\nreplay_after_s = 60\n[dlq.expired]\nretention_s = 3600\n"
    settings = read(folder, text, {"FOGACTORS_DLQ__FAILED__MAX_REPLAYS": "3"})
    assert settings.dlq == DlqConfig(
        retention_s=86_400,
        failed=DlqPolicy(replay_after_s=60.0, max_replays=3),
        expired=DlqPolicy(retention_s=3600.0),
    )
    assert settings.source("dlq.failed.replay_after_s") == "actors.toml"
    assert settings.source("dlq.failed.max_replays") == "FOGACTORS_DLQ__FAILED__MAX_REPLAYS"
    assert settings.source("dlq.malformed.max_replays") == "default"
    assert dict(settings.items())["dlq.failed.max_replays"] == 3


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("[dlq.faild]\nmax_replays = 1", ("[dlq.faild]", "unknown", "[dlq.failed]")),
        ("[dlq.failed]\nmax_replay = 1", ("[dlq.failed] max_replay", "unknown", "max_replays")),
        ("[dlq]\nretention = 1", ("[dlq] retention", "unknown", "retention_s")),
        ("[dlq]\nfailed = 1", ("[dlq.failed]", 1)),
        ("[dlq]\nretention_s = -1", ("[dlq] retention_s", 0, 31536000, -1)),
        (
            "[dlq.failed]\nmax_replays = -1",
            ("[dlq.failed] max_replays", 0, 1000, -1),
        ),
        (
            "[dlq]\nretention_s = 60\n[dlq.expired]\nretention_s = 61",
            ("[dlq.expired] retention_s", 61.0, "[dlq]", 60),
        ),
    ],
)
def test_invalid_dlq_settings_are_rejected(folder, text, message):
    with pytest.raises(ConfigError) as raised:
        read(folder, text)
    assert str(raised.value) == Mentions("actors.toml", message)


def test_unknown_reason_in_environment_is_rejected():
    with pytest.raises(ConfigError) as raised:
        load(None, {"FOGACTORS_DLQ__FAILD__MAX_REPLAYS": "1"}, default_ok=True)
    assert str(raised.value) == Mentions("unknown", "setting", "FOGACTORS_DLQ__FAILED__MAX_REPLAYS")


@pytest.mark.asyncio
async def test_reaper_and_stream_use_dlq_settings():
    settings = Settings(dlq=DlqConfig(retention_s=60, failed=DlqPolicy(replay_after_s=1.0, max_replays=2)))
    assert [each.policy.max_age_s for each in topology_of(settings).queues if each.name == DLQ_STREAM] == [60]
    async with connect(settings, "test") as clients:
        config = role_context(clients).dlq
    assert config.retention_s == 60
    assert config.policy("failed") == DlqPolicy(replay_after_s=1.0, max_replays=2)
    assert config.policy("expired") == DlqConfig().policy("expired") == DlqPolicy()
