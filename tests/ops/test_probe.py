"""Test `fogactors probe`, including that its fast path agrees with the full command."""

import json
import subprocess
import sys
from pathlib import Path

import anyio
import anyio.to_thread
import pytest

from fogactors.errors import ConfigError
from fogactors.ops.probe import lines, plain_address
from fogactors.roles.health import Health
from fogactors.runtime.config.settings import load
from fogactors.runtime.observe.probe import ProbeServer
from tests.support.errors import Mentions

HOST, PORT = "FOGACTORS_PROBE__HOST", "FOGACTORS_PROBE__PORT"


@pytest.mark.parametrize(
    ("file", "env", "plain"),
    [
        (None, {}, False),
        (None, {PORT: "9101"}, True),
        (None, {HOST: "::", PORT: "9101"}, True),
        ("[probe]\nport = 9101\n", {}, True),
        ("[probe]\nport = 9101\nhost = '::1'\n[bus]\nboot_wait_s = 1.0\n", {}, True),
        ("[probe]\nport = 9101\n", {PORT: "9102"}, True),
        ("[probe]\nport = 0\n", {}, False),
        ("[probe]\nport = '9101'\n", {}, False),
        ("[probe]\nport = 70000\n", {}, False),
        ("[probe]\nport = true\n", {}, False),
        ("[probe]\nport = 9101\nhots = 'x'\n", {}, False),
        ("[probe]\nport = 9101\nhost = 1\n", {}, False),
        ("probe = 1\n", {}, False),
        ("[probe\n", {}, False),
        (None, {PORT: "x"}, False),
        (None, {PORT: "70000"}, False),
        (None, {f"{PORT}_FILE": "port"}, False),
        ("[probe]\nport = 9101\n", {f"{HOST}_FILE": "host"}, False),
    ],
)
def test_fast_probe_finds_same_address_as_settings_loader_or_falls_back(file, env, plain, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    if file is not None:
        Path("actors.toml").write_text(file)
    Path("port").write_text("9103")
    Path("host").write_text("::1")
    found = plain_address(env)
    assert (found is not None) == plain
    if found is None:
        return
    probe = load(None, env, default_ok=True).probe
    assert found == (probe.host, probe.port)


def fogactors(*words, folder, **env):
    return subprocess.run(
        [sys.executable, "-m", "fogactors", *words], cwd=folder, env=env, capture_output=True, text=True, timeout=30
    )


@pytest.mark.slow
@pytest.mark.system
@pytest.mark.asyncio
async def test_failed_probe_prints_problems_and_exits_1(tmp_path):
    health = Health()
    server = ProbeServer("127.0.0.1", 0, health)
    port = str(server.address[1])

    async def run(*words):
        return await anyio.to_thread.run_sync(lambda: fogactors(*words, folder=tmp_path, **{PORT: port}))

    try:
        done = await run("probe", "livez")
        assert (done.returncode, done.stdout, done.stderr) == (0, "ok\n", "")
        done = await run("probe", "readyz")
        assert (done.returncode, done.stdout, done.stderr) == (1, "program: starting\n", "")
        done = await run("probe", "readyz", "--json")
        assert (done.returncode, json.loads(done.stdout)["facts"]["program"]) == (1, "starting")
        done = await run("probe", "livez", "--timeout", "5")
        assert (done.returncode, done.stdout) == (0, "ok\n")
    finally:
        server.close()
    done = await run("probe", "livez")
    assert (done.returncode, done.stdout) == (1, Mentions(f"127.0.0.1:{port}", "Connection refused"))


@pytest.mark.slow
@pytest.mark.system
@pytest.mark.parametrize(
    ("words", "env", "says"),
    [
        (["livez"], {}, ("[probe] port", 0)),
        (
            ["health"],
            {PORT: "1"},
            ("question", "health"),
        ),
        (["livez"], {PORT: "many"}, (PORT, "[probe] port")),
    ],
)
def test_probe_usage_error_prints_one_line_and_exits_2(words, env, says, tmp_path):
    done = fogactors("probe", *words, folder=tmp_path, **env)
    assert (done.returncode, len(done.stderr.splitlines())) == (2, 1)
    assert done.stderr == Mentions(says)


@pytest.mark.system
def test_fast_probe_does_not_import_heavy_modules(tmp_path):
    code = "import sys; from fogactors.ops.probe import main; main(['livez']); print(sorted(sys.modules))"
    done = subprocess.run(
        [sys.executable, "-c", code], cwd=tmp_path, env={PORT: "1"}, capture_output=True, text=True, timeout=30
    )
    assert done.stdout.startswith("probe: no response")
    for name in ("typer", "msgspec", "anyio", "fogactors.core"):
        assert f"'{name}'" not in done.stdout


def test_response_without_checks_prints_overall_status():
    assert lines({"ok": True, "facts": {}}) == ["ok"]
    assert lines({"ok": False, "facts": {}}) == ["not ok"]
    with pytest.raises(ConfigError):
        load(None, {PORT: "-1"}, default_ok=True)
