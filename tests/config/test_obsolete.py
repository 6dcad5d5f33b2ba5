"""Configuration that was written for an earlier version."""

import re
import shutil
from pathlib import Path

import pytest

from fogactors import Service
from fogactors.config.check import check
from fogactors.config.load import env_name
from fogactors.config.obsolete import REMOVED, RENAMED
from fogactors.config.settings import Settings, load
from tests.config.test_settings import SAMPLE, error, read

OLD, NEW = "FOGACTORS_COORD__RESULT_TTL_S", "FOGACTORS_STORE__RESULT_TTL_S"


@pytest.fixture(autouse=True)
def directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("secret").write_text("100\n")


@pytest.mark.parametrize(
    ("text", "env", "source"),
    [
        ("[coord]\nresult_ttl_s = 100", {}, "actors.toml ([coord] result_ttl_s)"),
        ("[coord]\nresult_ttl_s = 100\n[store]\nstep_ttl_s = 1", {}, "actors.toml ([coord] result_ttl_s)"),
        ("[coord]", {f"{OLD}_FILE": "secret"}, f"{OLD}_FILE"),
        ("[store]\nresult_ttl_s = 1", {OLD: "100"}, OLD),
        ("[coord]\nresult_ttl_s = 1", {NEW: "100"}, NEW),
        ("", {OLD: "100.0", NEW: "100"}, NEW),
    ],
)
def test_old_names_follow_normal_precedence(text, env, source):
    settings = read(text, env)
    assert (settings.store.result_ttl_s, settings.source("store.result_ttl_s")) == (100, source)


@pytest.mark.parametrize(
    ("text", "env", "names"),
    [
        ("[coord]\nresult_ttl_s = 1\n[store]\nresult_ttl_s = 2", {}, ["[coord]", "[store]"]),
        ("", {OLD: "1", NEW: "2"}, [OLD, NEW]),
        ("", {f"{OLD}_FILE": "secret", NEW: "2"}, [f"{OLD}_FILE", NEW]),
        ("", {OLD: "soon"}, [OLD]),
        ("[coord]\nurl = 'nats://host'", {}, ["[coord] url"]),
        ("[coord]\nresult_ttl = 1", {}, ["[coord] result_ttl:", "[store] result_ttl_s"]),
        ("[coord]\nurll = 1", {}, ["[coord] urll:", "[store] url"]),
        ("coord = 1", {}, ["[coord]"]),
    ],
)
def test_errors_name_settings_as_the_user_spelled_them(text, env, names):
    message = error(text, env)
    assert [name for name in names if name not in message] == []


@pytest.mark.parametrize("variable", ["FOGACTORS_COORD__URL", "FOGACTORS_COORD__URL_FILE"])
@pytest.mark.asyncio
async def test_service_argument_overrides_old_variable(variable, monkeypatch):
    monkeypatch.setenv(variable, "secret")
    settings = await Service("shop", url="memory://a", store="memory://a").settings()
    assert settings.store.url == "memory://a"


def test_check_reports_old_names():
    findings = check(read("[coord]\nstep_ttl_s = 1", {OLD: "100"}))
    assert {(each.level, each.key) for each in findings} == {("warning", "coord.step_ttl_s"), ("warning", OLD)}


@pytest.mark.parametrize("old", [key for key in RENAMED if key != "coord.url"])
def test_old_setting_name_sets_the_renamed_setting(old):
    for settings in (read(f"{old} = 123"), read("", {env_name(old): "123"})):
        assert dict(settings.items())[RENAMED[old]] == 123


def test_stack_avoids_setting_names_that_older_images_reject():
    sample = load(SAMPLE, {}, default_ok=False)
    variables = {name for file in SAMPLE.parent.glob("swarm/*.yml") for name in re.findall(r"\w+", file.read_text())}
    assert [key for key in RENAMED.values() if sample.source(key) != "default" or env_name(key) in variables] == []


def test_old_sample_config_loads_with_one_warning(caplog):
    copy = Path(shutil.copy(Path(__file__).with_name("old_actors.toml"), Path.cwd()))
    for _ in range(2):
        assert load(copy, {}, default_ok=False) == Settings()
    (record,) = caplog.records
    assert record.levelname == "WARNING"
    assert [key for key in REMOVED if key not in record.getMessage()] == []


def test_check_reports_removed_variable():
    (finding,) = check(read("", {"FOGACTORS_SUPERVISION__MAILBOX": "not validated"}))
    assert (finding.level, finding.key) == ("warning", "FOGACTORS_SUPERVISION__MAILBOX")
