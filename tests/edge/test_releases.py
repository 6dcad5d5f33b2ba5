"""Test `fogactors site deploy` and `fogactors site rollback` with real sites, wheels and pip."""

from __future__ import annotations

import json
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from functools import partial
from itertools import count
from pathlib import Path
from secrets import token_hex

import anyio
import pytest

from fogactors.core.scopes import background
from fogactors.errors import BusError, StoreError
from fogactors.runtime.config.token import decode_token, encode_token
from tests.edge.fleet import WAIT_S, Fleet, RealSite, application, write_wheel
from tests.services import ServiceUnavailable, skip_or_fail
from tests.support.errors import Mentions
from tests.support.fog import open_store
from tests.support.polling import eventually
from tests.support.proxy import TcpProxy

pytestmark = [pytest.mark.system, pytest.mark.asyncio]

BAD_RELEASES = {
    "import error": ({"prelude": "import a_missing_module"}, "No module named 'a_missing_module'"),
    "damaged model": ({"model": "garbage"}, "ValueError: the model is damaged"),
    "hanging import": ({"prelude": "import time; time.sleep(3600)"}, "time.sleep"),
    "missing dependency": ({"needs": ["a-missing-package"]}, "No matching distribution found for a-missing-package"),
}
"""The content of each bad release, and a part of its error."""
CHILD_RESOURCE = """
@cams.resource
def accelerator():
    raise OSError("no accelerator")
    yield

@cams.task(process=True)
def infer(device: object = use(accelerator)) -> None: ...
"""
FAILING_JOB = """
@cams.background
async def poll() -> None:
    raise OSError("no sensor")
"""
EXITING_JOB = """
@cams.background
async def crash() -> None:
    await asyncio.sleep(0.5)
    os._exit(1)
"""
RENAMED = """
cams = Service("renamed")

@cams.task
async def idle() -> None: ...
"""
UNPLUGGED = """
@cams.resource
def sensor():
    raise OSError("unplugged")
    yield
"""


@asynccontextmanager
async def one_site(folder: Path, *, start: bool = True) -> AsyncIterator[tuple[Fleet, RealSite, TcpProxy]]:
    """Yield a center, a site named `north` that accepts releases, and the site's uplink."""
    with Fleet.open(folder) as fleet:
        await fleet.start_center()
        async with TcpProxy.to("127.0.0.1", int(fleet.center.address.rpartition(":")[2])) as uplink:
            site = await fleet.add_site("north", "--address", f"127.0.0.1:{uplink.port}")
            if start:
                await site.start_with_releases()
            yield fleet, site, uplink
            site.fog.clean_up()  # Otherwise, the site would reconnect while the proxy is closing.


def disconnect(uplink: TcpProxy) -> None:
    uplink.refusing = True
    uplink.cut()


def installations(site: RealSite) -> int:
    return sum(path.is_dir() for path in site.releases.iterdir())


async def deploy(fleet: Fleet, *words: str) -> None:
    done = await fleet.run(*words, "--all")
    assert done.code == 0, done


async def _crunch() -> str: ...
async def _analyze(reading: str) -> None: ...


async def test_release_replaces_the_code_and_its_files_until_it_is_rolled_back(tmp_path):
    async with one_site(tmp_path) as (fleet, site, _):
        helper = write_wheel(tmp_path, "a_helper", "1", {"a_helper": ""})
        await deploy(fleet, *fleet.release("2.0", needs=["a-helper"], prelude="import a_helper"), str(helper))
        assert await site.describe() == "2.0 model 2.0"
        async with site.client() as cams:
            assert await (await cams.task(name="crunch")(_crunch).submit()).result(WAIT_S) == "2.0 model 2.0"
        assert (await fleet.run("site", "list")).out == Mentions("camera-app-2.0-")

        assert (await fleet.run("site", "rollback", "--site", "north", "--timeout", "12")).code == 0
        assert await site.describe() == "1.0 model 0"


async def test_site_rolls_back_while_its_uplink_is_down(tmp_path):
    async with one_site(tmp_path) as (fleet, site, uplink):
        deployment = fleet.start(*fleet.release("2.0", model="garbage"), "--all")
        await site.process.line('"stage":"starting"', WAIT_S)
        disconnect(uplink)
        await site.process.line("ReleaseFailed", WAIT_S)
        assert await site.describe() == "1.0 model 0"

        uplink.refusing = False
        done = await deployment.wait(WAIT_S)
        assert (done.code, done.out) == (1, Mentions("resource model has failed"))
        assert done.out == Mentions("camera_app.py", "in model")
        assert await fleet.problems() == {"release_failed": Mentions("the model is damaged")}
        assert installations(site) == 0
        assert (await fleet.run("site", "rollback", "--all")).code == 0
        assert await fleet.problems() == {}


async def test_first_release_can_be_deployed_to_a_site_without_code(tmp_path):
    async with one_site(tmp_path, start=False) as (fleet, site, _):
        (site.fog.folder / "camera_app.py").unlink()
        await site.start_with_releases()
        await deploy(fleet, *fleet.release("2.0"))
        assert await site.describe() == "2.0 model 2.0"


async def test_site_accepts_releases_only_with_the_option_and_tls(tmp_path):
    async with one_site(tmp_path, start=False) as (fleet, site, _):
        release = fleet.release("2.0")
        await deploy(fleet, *release)  # The center cannot know yet that the site will not accept it.
        await site.start().line("UplinkHealthy", WAIT_S)
        assert (await fleet.run(*release, "--all")).err == Mentions("do not accept releases: north", "--releases")
        assert await site.describe() == "1.0 model 0"
        assert "ReleaseProgress" not in (await site.process.stop()).err

        url = decode_token(site.token)[1]
        site.token = encode_token(url.replace("amqps:", "amqp:").partition("?")[0])
        plain = await site.start("--releases", "releases").wait()
        assert (plain.code, plain.err) == (2, Mentions("--releases requires TLS"))


@pytest.mark.slow
async def test_offline_site_keeps_its_release_if_its_state_file_is_damaged(tmp_path):
    async with one_site(tmp_path) as (fleet, site, uplink):
        await deploy(fleet, *fleet.release("2.0"))
        await site.process.stop()
        disconnect(uplink)
        (site.releases / "state.json").write_bytes(bytes(100))
        await site.start("--releases", str(site.releases)).line("worker-cams is up", WAIT_S)
        assert await site.describe() == "2.0 model 2.0"


@pytest.mark.slow
async def test_repeated_deployment_repairs_a_damaged_file(tmp_path):
    async with one_site(tmp_path) as (fleet, site, _):
        await deploy(fleet, *fleet.release("2.0"))
        [model] = site.releases.glob("*/files/model.txt")
        model.unlink()
        model.write_text("model bad")
        await deploy(fleet, *fleet.release("2.0"))
        assert [path.read_text() for path in site.releases.glob("*/files/model.txt")].count("model 2.0") == 1


@pytest.mark.slow
async def test_python_in_a_subprocess_imports_the_release(tmp_path):
    async with one_site(tmp_path) as (fleet, _, _):
        helper = write_wheel(tmp_path, "a_helper", "1", {"a_helper": ""})
        prelude = "import subprocess; subprocess.run(['python', '-m', 'a_helper'], check=True)"
        await deploy(fleet, *fleet.release("2.0", needs=["a-helper"], prelude=prelude), str(helper))


@pytest.mark.slow
async def test_two_sites_cannot_share_a_directory_for_releases(tmp_path):
    async with one_site(tmp_path) as (fleet, north, _):
        south = await fleet.add_site("south")
        refused = await south.start("--releases", str(north.releases)).wait(WAIT_S)
        assert (refused.code, refused.err) == (2, Mentions("another site is using --releases"))


async def test_file_that_does_not_match_the_manifest_is_not_installed(tmp_path):
    async with one_site(tmp_path, start=False) as (fleet, site, _), open_store(fleet.center) as store:
        await deploy(fleet, *fleet.release("2.0"))
        key = f"fog:sites:release:{(await store.sites.orders())['north'].release}"
        manifest = json.loads(await store.transport.command("read", "GET", key))
        manifest["files"][0]["sha256"] = "0" * 64
        await store.transport.command("write", "SET", key, json.dumps(manifest))

        await site.start_with_releases()
        assert (await fleet.wait_for_release("north", "failed"))["error"] == Mentions("does not match the SHA-256")
        assert '"stage":"installing"' not in site.process.err


@pytest.mark.slow
async def test_site_downloads_each_file_once_and_keeps_two_releases(tmp_path):
    model = "model " + token_hex(2 << 20)
    async with one_site(tmp_path) as (fleet, site, uplink):
        uplink.link.mbit_s = 8
        deployment = fleet.start(*fleet.release("2.0", model), "--all")
        await eventually(lambda: uplink.link.down.bytes > len(model) / 2, "half of the download", WAIT_S)
        uplink.cut()
        assert (await deployment.wait(WAIT_S)).code == 0

        for version in ("3.0", "4.0"):
            await anyio.run_process(["rm", "-rf", *map(str, (site.fog.folder / "cache").glob("?" * 32))])
            await deploy(fleet, *fleet.release(version, model))
        assert uplink.link.down.bytes < 1.4 * len(model)
        await eventually(lambda: installations(site) == 2, "the removal of the oldest release")

        assert (await fleet.run("site", "rollback", "--all")).code == 0
        assert await site.describe() == f"3.0 {model[:20]}"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("postlude", "error"),
    [(CHILD_RESOURCE, "no accelerator"), (FAILING_JOB, "no sensor"), (EXITING_JOB, "exited with exit code 1")],
    ids=["child resource", "job", "crash"],
)
async def test_release_that_starts_but_is_unhealthy_is_rolled_back(tmp_path, postlude, error):
    async with one_site(tmp_path) as (fleet, site, _):
        done = await fleet.run(*fleet.release("2.0", postlude=postlude), "--all", "--timeout", "40")
        assert (done.code, done.out) == (1, Mentions(error))
        assert await site.describe() == "1.0 model 0"


@pytest.mark.slow
@pytest.mark.parametrize("postlude", [UNPLUGGED, CHILD_RESOURCE], ids=["worker", "child process"])
async def test_resource_that_was_already_failing_does_not_prevent_an_update(tmp_path, postlude):
    async with one_site(tmp_path, start=False) as (fleet, site, _):
        site.write_code(application("1.0", postlude=postlude))
        await site.start_with_releases()
        await deploy(fleet, *fleet.release("2.0", postlude=postlude))
        assert await site.describe() == "2.0 model 2.0"


@pytest.mark.slow
async def test_site_without_working_code_keeps_a_release_that_works_in_part(tmp_path):
    async with one_site(tmp_path, start=False) as (fleet, site, _):
        site.write_code(application("1.0", prelude="import a_missing_module"))
        await site.start_with_releases()
        done = await fleet.run(*fleet.release("2.0", postlude=UNPLUGGED), "--all")
        assert (done.code, done.out) == (1, Mentions("unplugged", "the site keeps the release"))
        assert await site.describe() == "2.0 model 2.0"


@pytest.mark.slow
async def test_release_cannot_rename_the_service_of_a_broken_site(tmp_path):
    async with one_site(tmp_path) as (fleet, site, _):
        await site.process.stop()
        site.write_code(application("1.1", prelude="import a_missing_module"))
        await site.start_with_releases()
        done = await fleet.run(*fleet.release("2.0", postlude=RENAMED), "--all")
        assert (done.code, done.out) == (1, Mentions("cannot rename the services"))


@pytest.mark.slow
async def test_release_can_be_deployed_while_the_import_hangs(tmp_path):
    async with one_site(tmp_path) as (fleet, site, _):
        await site.process.stop()
        site.write_code(application("1.1", prelude="import time; time.sleep(3600)"))
        await site.start_with_releases()
        assert (await fleet.problems())["application_failed"] == Mentions("did not finish loading")
        await deploy(fleet, *fleet.release("2.0"))
        assert await site.describe() == "2.0 model 2.0"


@pytest.mark.slow
@pytest.mark.parametrize(
    "stage",
    ["starting", *(pytest.param(stage, marks=pytest.mark.slow) for stage in ("downloading", "installing", "done"))],
)
async def test_kill_during_an_update_leaves_a_running_release(tmp_path, stage):
    model = "model " + token_hex(1 << 19)
    async with one_site(tmp_path) as (fleet, site, uplink):
        uplink.link.mbit_s = 4
        fleet.start(*fleet.release("2.0", model), "--all")
        await site.process.line(f'"stage":"{stage}"', WAIT_S)
        await anyio.sleep(0 if stage == "done" else 0.7)  # Let the stage get under way.
        site.process.clean_up()
        has_switched = '"stage":"done"' in site.process.err

        disconnect(uplink)
        await site.start("--releases", str(site.releases)).line("worker-cams is up", WAIT_S)
        assert await site.describe() == (f"2.0 {model[:20]}" if has_switched else "1.0 model 0")
        uplink.refusing = False
        await fleet.wait_for_release("north")
        assert await site.describe() == f"2.0 {model[:20]}"


@pytest.mark.slow
async def test_release_that_keeps_killing_the_site_is_abandoned(tmp_path):
    killer = "import psutil; psutil.Process().parent().parent().kill()"
    async with one_site(tmp_path) as (fleet, site, _):
        fleet.start(*fleet.release("2.0", prelude=killer), "--all")
        for _ in range(3):
            await site.process.wait(WAIT_S)
            site.start("--releases", str(site.releases))
        assert (await fleet.wait_for_release("north", "failed"))["error"] == Mentions("restarted 3 times")
        assert await site.describe() == "1.0 model 0"


@pytest.mark.slow
@pytest.mark.parametrize("stage", ["downloading", "installing", "starting"])
async def test_full_disk_during_an_update_leaves_the_old_release_running(tmp_path, stage):
    if (await anyio.run_process(["unshare", "--mount", "true"], check=False)).returncode:
        skip_or_fail(ServiceUnavailable("mounting a small disk requires root"))
    mount = ("unshare", "--mount", "sh", "-c", 'mount -t tmpfs -o size=40m,mode=700 tmpfs disk && exec "$@"', "sh")
    async with one_site(tmp_path, start=False) as (fleet, site, uplink):
        disk = site.fog.folder / "disk"
        disk.mkdir()
        options = ("--releases", "disk/releases", "--data", "disk/data")
        await site.start(*options, via=mount, CACHE_DIR=str(disk / "cache")).line("UplinkHealthy", WAIT_S)
        filler = f"/proc/{site.process.process.pid}/root{disk}/filler"

        uplink.link.mbit_s = 4
        release = fleet.release("2.0", "model " + token_hex(1 << 19))
        deployment = fleet.start(*release, "--all")
        await site.process.line(f'"stage":"{stage}"', WAIT_S)
        await anyio.run_process(["dd", "if=/dev/zero", f"of={filler}", "bs=4k"], check=False)
        assert (await deployment.wait(WAIT_S)).code == 1

        await anyio.Path(filler).unlink()
        assert await site.describe() == "1.0 model 0"
        await deploy(fleet, *release)
        assert await site.describe() == Mentions("2.0 model")


async def submit_readings(site: RealSite, confirmed: set[str]) -> None:
    """Submit local tasks, each of which uses the site's model and then submits a task to the center."""
    async with site.client() as cams:
        analyze = cams.task(name="analyze")(_analyze)
        for number in count():
            with suppress(BusError, StoreError):
                await analyze.submit(str(number))
                confirmed.add(f"{site.name} {number}")
            await anyio.sleep(0.1)


@pytest.mark.slow
async def test_rollouts_to_five_busy_sites_lose_no_task(tmp_path):
    async def is_offline() -> bool:
        return (await fleet.listed())["a-remote"]["state"] == "lost"

    async def versions() -> list[str]:
        return [await site.describe() for site in fleet.sites]

    confirmed: set[str] = set()
    with Fleet.open(tmp_path) as fleet:
        await fleet.start_center()
        async with TcpProxy.to("127.0.0.1", int(fleet.center.address.rpartition(":")[2])) as uplink:
            await fleet.add_site("a-remote", "--address", f"127.0.0.1:{uplink.port}")
            for name in ("east", "north", "south", "west"):
                await fleet.add_site(name)
            for site in fleet.sites:
                await site.start_with_releases()

            async with background(*(partial(submit_readings, site, confirmed) for site in fleet.sites)):
                disconnect(uplink)
                await eventually(is_offline, "the outage", WAIT_S)
                await deploy(fleet, *fleet.release("2.0"), "--batch-size", "2", "--timeout", "30")
                assert await versions() == ["1.0 model 0"] + ["2.0 model 2.0"] * 4

                for number, (content, error) in enumerate(BAD_RELEASES.values()):
                    done = await fleet.run(*fleet.release(f"3.{number}", **content), "--all", "--json")
                    outcomes = json.loads(done.out)
                    assert [each["state"] for each in outcomes] == ["skipped", "failed", *["skipped"] * 3]
                    assert outcomes[1]["error"] + outcomes[1]["traceback"] == Mentions(error)
                    assert await versions() == ["1.0 model 0"] + ["2.0 model 2.0"] * 4

                uplink.refusing = False
                await fleet.wait_for_release("a-remote")
                assert await versions() == ["2.0 model 2.0"] * 5
            await eventually(lambda: confirmed <= fleet.saved(), "every confirmed task", WAIT_S)
            fleet.sites[0].fog.clean_up()
    print(f"{len(confirmed)} confirmed tasks")  # noqa: T201
