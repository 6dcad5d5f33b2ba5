"""Large values and files, with real processes, servers and an S3 server."""

import asyncio
import base64
import filecmp
import hashlib
import html
import json
import os
import re
import shutil
import signal
import sys
from collections.abc import Iterator
from contextlib import suppress
from io import BytesIO
from pathlib import Path
from uuid import uuid4

import anyio
import httpx2
import numpy as np
import psutil
import pytest
from PIL import Image

from fogactors import (
    File,
    MessageTooLarge,
    Settings,
    StoreUnavailable,
    chain,
    gather,
    track_transfers,
)
from fogactors.errors import StoreRejected
from fogactors.payloads.backends import open_url
from fogactors.payloads.cache import CACHE_DIR, content_id
from fogactors.util.timings import Timings
from tests.services.errors import ServiceUnavailable, skip_or_fail
from tests.services.seaweedfs import SeaweedFS
from tests.support.deployment import Deployment
from tests.support.fog import Command, Fog, Services, open_store, with_empty_store
from tests.support.page import free_port
from tests.support.polling import eventually
from tests.tasks.payloads.support import MIB, data, used_bytes
lazy from tests.console.support import Visitor, start_console

pytestmark = [pytest.mark.services, pytest.mark.asyncio]


@pytest.fixture(scope="module")
def s3() -> Iterator[SeaweedFS]:
    server = SeaweedFS()
    try:
        anyio.run(server.start)
    except ServiceUnavailable as missing:
        skip_or_fail(missing)
    yield server
    anyio.run(server.stop, 0)


@pytest.fixture(scope="module")
def services(services: Services) -> Services:
    return with_empty_store(services)


async def until_indexed(app: App, task_id: str) -> None:
    async def is_indexed() -> bool:
        return (await app.fog.run("dlq", "show", task_id)).code == 0

    await eventually(is_indexed)


class App(Deployment):
    """A deployment in which the client and each worker have separate caches, like separate machines."""

    def __init__(self, fog: Fog, monkeypatch: pytest.MonkeyPatch) -> None:
        super().__init__(fog, Path(__file__).with_name("payload_app.py"), monkeypatch)
        monkeypatch.setenv(CACHE_DIR, str(fog.folder / "client"))
        self.settings: dict[str, str] = {}
        self.reaper: Command | None = None
        self._monkeypatch = monkeypatch

    def configure(self, **settings: str) -> None:
        """Apply settings to the client and to the processes that start later."""
        self.settings |= settings
        for name, value in Fog.variables(settings).items():
            self._monkeypatch.setenv(name, value)

    async def node(self, name: str = "worker", processes: int = 1, **settings: str):
        """Start a worker. Also start the reaper, which records the results that a stalled store has delayed."""
        if self.reaper is None and not self.fog.services.is_up:
            self.reaper = await self.fog.role("dlq-reaper", **self.settings)
        own = {"CACHE_DIR": str(self.fog.folder / name), "NODE__NAME": f"{name}-{self.name[-8:]}"}
        worker = self.fog.start("worker", self.target, "-p", str(processes), **self.settings | own | settings)
        await worker.line(" is up ", timeout=60)
        return worker

    def file(self, size: float, seed: int = 0) -> File:
        (path := self.fog.folder / f"input-{seed}.bin").write_bytes(data(size, seed))
        return File(path)


@pytest.fixture
def app(fog, monkeypatch) -> Iterator[App]:
    yield App(fog, monkeypatch)
    for each in fog.folder.iterdir():  # pytest keeps the folders of recent runs.
        if each.is_dir():
            shutil.rmtree(each, ignore_errors=True)


def sha256(content: bytes) -> str:
    return hashlib.sha256(content).hexdigest()


@pytest.mark.also_up
async def test_child_process_sends_and_receives_payloads(app):
    await app.node()
    values = np.arange(1_000_000.0)
    async with app.service:
        doubled, flipped = await (await app.code.in_child.submit(values, app.file(0.5))).result(60)
    assert np.array_equal(doubled, 2 * values)
    assert flipped.path.read_bytes() == data(0.5)[::-1]
    await eventually((frame := app.fog.folder / "frame").exists)
    assert frame.read_bytes() == data(0.5)


@pytest.mark.also_up
async def test_blocking_client_reports_progress(app):
    def run() -> File:
        with app.service.blocking as client, track_transfers(reports.append):
            return client.submit(app.code.flip, app.file(2)).result(60)

    await app.node()
    reports = []
    assert (await asyncio.to_thread(run)).size == 2 * MIB
    transfers = ["upload"] if app.fog.services.is_up else ["upload", "download"]  # On its machine, `up` links the file.
    assert [each.direction for each in reports if each.done == each.size] == transfers


@pytest.mark.slow
@pytest.mark.also_up
@pytest.mark.parametrize("size", [200, pytest.param(2048, marks=pytest.mark.slow)])
async def test_file_passes_through_a_chain_in_constant_memory(app, s3, size):
    if not app.fog.services.is_up:
        app.configure(PAYLOADS__URL=s3.url(app.name))
    worker = await app.node()
    (path := app.fog.folder / "large" / "video.bin").parent.mkdir()
    with path.open("wb") as stream:
        stream.writelines(data(1, seed) for seed in range(size))
    servers = [each for each in psutil.Process().children() if "up" in each.cmdline()]
    processes = [psutil.Process(), *servers, *map(psutil.Process, worker.pids)]
    async with app.service:
        await (await app.code.flip.submit(app.file(1))).result(60)
        before = peaks = [each.memory_info().rss for each in processes]
        run = asyncio.create_task(run_chain(app, path))
        while not run.done():
            peaks = [max(peak, each.memory_info().rss) for peak, each in zip(peaks, processes, strict=True)]
            await asyncio.sleep(0.02)
    assert await asyncio.to_thread(filecmp.cmp, path, run.result().path, shallow=False)
    assert max(peak - start for peak, start in zip(peaks, before, strict=True)) < 100 * MIB


async def run_chain(app: App, path: Path) -> File:
    return await (await chain(app.code.flip.call(File(path)), app.code.flip).submit()).result(1000)


@pytest.mark.slow
async def test_gather_transfers_a_shared_value_once_per_node(app):
    await app.node("north", processes=2)
    await app.node("south", processes=2)
    table, uploads = data(50), []
    async with app.service, open_store(app.fog.services) as store:

        async def sent() -> int:
            return (await store.transport.describe())["total_net_output_bytes"]

        before = await sent()
        with track_transfers(uploads.append):
            handle = await gather(app.code.pick.call(table, at) for at in range(200)).submit()
        results = await handle.result(200)
        downloaded = await sent() - before
    assert [value for value, _ in results] == list(table[:200])
    assert {Path(cache).name for _, cache in results} == {"north", "south"}
    assert [each.size for each in uploads if each.done == each.size] == [len(table)]
    assert 2 * len(table) <= downloaded < 2.5 * len(table)


@pytest.mark.slow
@pytest.mark.parametrize("place", ["s3", pytest.param("folder", marks=pytest.mark.slow)])
async def test_kills_lose_no_payload_and_leave_none_behind(app, s3, place, tmp_path_factory):
    """Kill a submitter during its upload, a worker during its download, and the reaper during its cleanup."""
    url = s3.url(app.name) if place == "s3" else tmp_path_factory.mktemp("share").as_uri()
    app.configure(PAYLOADS__URL=url, STORE__RESULT_TTL_S="20")
    backend, quick = open_url(url), app.fog.folder / "quick"
    quick.mkdir()
    (quick / "sitecustomize.py").write_text(QUICK)
    reaper_settings = app.settings | {"PAYLOADS__MAX_AGE_S": "3"}
    via = ("env", f"PYTHONPATH={quick}")

    words = ("submit", "digest", "--service", app.target, "--file", f"source={app.file(200, 9).path}", "--no-wait")
    worker = await app.node()
    submitter = app.fog.start(*words, via=via, CACHE_DIR=str(app.fog.folder / "client"), **app.settings)
    await eventually(lambda: backend.copies(""), "the upload starts")
    submitter.kill9()
    assert not submitter.out

    async with app.service:
        submitting = asyncio.gather(*(app.code.digest.submit(app.file(60, seed)) for seed in range(4)))
        await eventually(lambda: any((app.fog.folder / "worker").glob("*/partial")), "a download starts")
        worker.kill9()
        handles = await submitting
        await app.node()
        assert await app.service.results(handles, 120) == [sha256(data(60, seed)) for seed in range(4)]

    app.reaper.kill9()
    count = len(await backend.copies(""))
    reaper = await app.fog.role("dlq-reaper", via=via, **reaper_settings)

    async def has_fewer_than(limit: int) -> bool:
        return len(await backend.copies("")) < limit

    await eventually(lambda: has_fewer_than(count), "the cleanup starts")
    reaper.kill9()
    await app.fog.role("dlq-reaper", via=via, **reaper_settings)
    await eventually(lambda: has_fewer_than(1), "the payload store is empty", timeout=90)


QUICK = """
from fogactors import Settings
from fogactors.util.timings import Timings
Settings.timings = Timings(payload_lease_s=4.0, payload_idle_s=1.0, budget_s=1.0)
"""
"""A `sitecustomize` module that shortens the delays of the cleanup."""


async def test_s3_payload_survives_the_loss_of_its_index(app, s3):
    app.configure(PAYLOADS__URL=s3.url(app.name))
    await (await app.node()).stop()
    async with app.service, open_store(app.fog.services) as store:
        handle = await app.code.digest.submit(app.file(5, 77))
        await store.transport.command("lose the index", "DEL", "fog:payload:index")
        await app.node()
        assert await handle.result(60) == sha256(data(5, 77))


@pytest.mark.slow
async def test_wrong_credentials_give_a_clear_error(app, s3, monkeypatch):
    monkeypatch.setattr(Settings, "timings", Timings(payload_retry_s=1.0))
    app.configure(PAYLOADS__URL=s3.url(secret="incorrect"))
    await app.node()
    async with app.service:
        with pytest.raises(
            StoreRejected, match=r"s3://payloads/test rejected the credentials.*\[payloads\] url"
        ) as error:
            await app.code.digest.submit(app.file(1, 78))
    assert "incorrect" not in str(error.value)


@pytest.mark.slow
async def test_worker_with_wrong_credentials_leaves_the_task_and_reports_it(app, s3):
    app.configure(PAYLOADS__URL=s3.url(app.name))
    wrong = await app.node(PAYLOADS__URL=s3.url(app.name, secret="incorrect"))
    async with app.service, open_store(app.fog.services) as store:
        handle = await app.code.digest.submit(app.file(1, 79))
        await wrong.line("rejected the credentials")
        status = await app.fog.run("status", "--json")
        await wrong.stop()
        await app.node()
        assert (await handle.outcome(60)).attempts == 1
        await store.transport.command("forget the error", "HDEL", "fog:payload:state", "error_at")
    assert "rejected the credentials" in next(
        each["what"] for each in json.loads(status.out)["problems"] if each["code"] == "payload_store_error"
    )


async def test_unreachable_s3_is_an_outage(app, s3):
    backend = open_url(s3.url().replace(str(s3.port), str(free_port())))
    with pytest.raises(StoreUnavailable, match="s3://payloads/test"):
        await backend.read(f"{'a' * 32}-{'b' * 8}", 0)


async def test_full_disk_gives_a_clear_error_and_spares_the_journal(tmp_path, monkeypatch):
    fog = Fog(Services("", ""), tmp_path)
    app = App(fog, monkeypatch)
    (tmp_path / "data").mkdir()
    if (await anyio.run_process(["unshare", "--mount", "true"], check=False)).returncode:
        skip_or_fail(ServiceUnavailable("mounting a small disk requires root"))
    small = ("unshare", "--mount", "sh", "-c", 'mount -t tmpfs -o size=40m,mode=700 tmpfs data && exec "$@"', "sh")
    port = free_port()
    settings = {"RUNTIME_DIR": str(tmp_path), "CACHE_DIR": str(tmp_path / "worker"), "UP__PASSWORD": "a-long-password"}
    try:
        up = fog.start(
            "up", app.target, "--data", "data", "-p", "1", "--listen", f"127.0.0.1:{port}", via=small, **settings
        )
        await up.line(" is up ")
        app.service.url = app.service.store = f"amqp://fog:a-long-password@127.0.0.1:{port}/%2F"
        async with app.service:
            with pytest.raises(MessageTooLarge, match=r"exceeds the capacity \(36\.0 MiB\)"):
                await app.code.digest.submit(app.file(50))
            handle = await app.code.flip.submit(app.file(20))
            assert re.search(r"disk of the payload folder .* is full", await up.line("cannot transfer a payload"))
            assert not (await handle.status()).is_finished
            assert await (await app.code.reverse.submit(b"ab")).result(60) == b"ba"
    finally:
        fog.clean_up()


@pytest.mark.slow
async def test_mixed_workload_survives_a_kill_on_a_small_disk(tmp_path, monkeypatch):
    """Run more data than the disk holds through tasks of all sizes, with retries and flows."""
    if (await anyio.run_process(["unshare", "--mount", "true"], check=False)).returncode:
        skip_or_fail(ServiceUnavailable("mounting a small disk requires root"))
    fog = Fog(Services("", ""), tmp_path)
    app = App(fog, monkeypatch)
    (tmp_path / "disk").mkdir()
    (tmp_path / "sitecustomize.py").write_text(QUICK)
    mount = 'mount -t tmpfs -o size=200m,mode=700 tmpfs disk && exec "$@"'
    via = ("env", f"PYTHONPATH={tmp_path}", "unshare", "--mount", "sh", "-c", mount, "sh")
    settings = {"RUNTIME_DIR": str(tmp_path), "CACHE_DIR": "disk/cache", "UP__PASSWORD": "a-long-password"}
    settings["STORE__RESULT_TTL_S"] = "10"
    address = f"127.0.0.1:{free_port()}"
    app.service.url = app.service.store = f"amqp://fog:a-long-password@{address}/%2F"
    contract = data(2)
    signers = (app.code.sign, app.code.sign.options(cpu=1), app.code.sign_in_child)

    async def sign(number: int) -> None:
        task = signers[number % 3]
        call = task.call(File.from_bytes(contract, "contract.odt"), f"customer {number}", failures=number % 2)
        handle = await chain(call, app.code.digest).submit()
        assert await handle.result(120) == sha256(contract + b"customer %d" % number)

    async def scan(seeds: range) -> None:
        for seed in seeds:
            content = data(10, seed)
            handle = await app.code.digest.submit(File.from_bytes(content, "scan.tif"))
            assert await handle.result(120) == sha256(content)

    async def run_small_tasks() -> None:
        words = [b"word %d" % number for number in range(100)]
        handle = await gather(app.code.reverse.call(word) for word in words).submit()
        assert await handle.result(120) == [word[::-1] for word in words]

    async def kill_a_process() -> None:
        handle = await app.code.hang_once.submit(File.from_bytes(data(15, 99), "video.mp4"))
        await eventually(lambda: app.recorded("hanging"), timeout=120)
        os.kill(app.recorded("hanging")[0], signal.SIGKILL)
        assert await handle.result(120) == sha256(data(15, 99))

    try:
        up = fog.start("up", app.target, "--data", "disk/data", "-p", "2", "--listen", address, via=via, **settings)
        await up.line(f"worker-{app.service.name} is up", timeout=60)
        disk = Path(f"/proc/{up.process.pid}/cwd/disk")
        async with app.service:
            scans = (scan(range(1, 11)), scan(range(11, 21)))
            await asyncio.gather(kill_a_process(), run_small_tasks(), *scans, *map(sign, range(18)))
        await eventually(lambda: not any(disk.glob("data/payloads/*")), "the payloads are deleted", timeout=60)
        journal_bytes = used_bytes(disk / "data")
        await eventually(lambda: shutil.disk_usage(disk).used < journal_bytes + MIB, "the space is free", timeout=60)
        await eventually(lambda: not any(disk.glob("cache/attempts/*")), "the private directories are removed")
    finally:
        fog.clean_up()
        shutil.rmtree(tmp_path / "client", ignore_errors=True)


@pytest.mark.slow
async def test_directory_of_a_killed_child_process_is_removed(app):
    await app.node()
    attempts = app.fog.folder / "worker" / "attempts"
    async with app.service:
        handle = await app.code.hang_in_child.submit(app.file(0.1))
        await eventually(lambda: app.recorded("hanging"), timeout=60)
        assert any(attempts.glob("*/scratch/work"))
        await handle.cancel()
        await eventually(lambda: not any(attempts.iterdir()))


async def test_command_submits_and_saves_files(app):
    await app.node()
    source, words = app.file(1), ("--service", app.target)
    done = await app.fog.run("submit", "flip", *words, "--file", f"source={source.path}", "--save", "out/")
    assert (done.code, json.loads(done.out)) == (0, "out/input-0.bin")
    assert (app.fog.folder / "out/input-0.bin").read_bytes() == data(1)[::-1]
    done = await app.fog.run("submit", "flip", *words, "--file", f"source={source.path}")
    assert json.loads(done.out) == "(file input-0.bin, 1.0 MiB)"
    assert "--save" in done.err
    done = await app.fog.run("submit", "reverse", *words, "--file", f"blob={source.path}")
    assert len(json.loads(done.out)) > MIB


@pytest.mark.part("console")
@pytest.mark.also_up
async def test_dead_letter_with_a_file_can_be_downloaded_edited_and_replayed(app):
    await app.node()
    async with app.service, Visitor(await start_console(app.fog)) as visitor:
        handle = await app.code.fail.submit(app.file(2.5, 5), File.from_bytes(b"secret", "key.pem"))
        await handle.outcome(60)
        await visitor.sign_in()
        await visitor.sees(f"/task?id={handle}", "(file input-5.bin, 2.5 MiB)")
        page = await visitor.get(f"/task?id={handle}")
        assert "key.pem" not in page.text
        (link,) = [html.unescape(each) for each in re.findall(r'href="(/download[^"]*)"', page.text)]
        download = await visitor.get(link)
        assert (download.content, download.headers["content-disposition"][:10]) == (data(2.5, 5), "attachment")
        hidden = {"id": handle, "payload": content_id(b"secret"), "name": "key.pem"}
        assert (await visitor.get("/download", params=hidden)).status_code == 404
        visitor.cookies.clear()
        assert (await visitor.get(link)).url.path == "/login"

        await until_indexed(app, handle)
        edited = await app.fog.run("dlq", "edit", handle, "is_fixed=true", "--service", app.target, "--replay")
        assert edited.code == 0, edited.err

        async def has_succeeded() -> bool:
            return (await handle.outcome(5)).state == "succeeded"

        await eventually(has_succeeded)


@pytest.mark.part("console")
async def test_inline_file_of_a_dead_letter_can_be_downloaded_but_is_not_shown(app):
    await app.node()
    async with app.service, Visitor(await start_console(app.fog)) as visitor:
        handle = await app.code.parse.submit(File.from_bytes(b"eleven", "number.txt"))
        await until_indexed(app, handle)
        await visitor.sign_in()
        await visitor.sees(f"/task?id={handle}", "ValueError")
        pages = [(await visitor.get(f"/{page}?id={handle}")).text for page in ("task", "letter")]
        (link,) = re.findall(r'href="(/download[^"]*)"', pages[0])
        assert (await visitor.get(html.unescape(link))).content == b"eleven"
        shown = [(await app.fog.run("dlq", "show", handle)).out, *pages]
        assert not any(base64.b64encode(b"eleven").decode() in text for text in shown)


@pytest.mark.slow
async def test_command_saves_a_list_in_a_directory_and_bytes_in_a_file(app):
    await app.node()
    await app.fog.run("submit", "split", "text=one", "-s", app.target, "--save", "words")
    await app.fog.run("submit", "reverse", "--file", "blob=words/one.txt", "-s", app.target, "--save", "reversed")
    assert (app.fog.folder / "reversed").read_bytes() == b"eno"


@pytest.mark.slow
@pytest.mark.also_up
async def test_file_of_a_dead_letter_can_be_replaced(app):
    async def has_succeeded() -> bool:
        return (await handle.outcome(5)).state == "succeeded"

    await app.node()
    async with app.service:
        handle = await app.code.parse.submit(File.from_bytes(b"seven", "number.txt"))
        await until_indexed(app, handle)
        assert "(file number.txt, " in (await app.fog.run("dlq", "show", handle)).out
        (app.fog.folder / "fixed.txt").write_text("7")
        edited = await app.fog.run("dlq", "edit", handle, "--file", "number=fixed.txt", "-s", app.target, "--replay")
        assert edited.code == 0, edited.err
        await eventually(has_succeeded)
        assert await handle.result(5) == 7


async def test_object_store_is_rejected_in_a_forked_process(s3):
    script = f"""
import asyncio, os
from fogactors.payloads.backends import open_url

asyncio.run(open_url({s3.url("fork")!r}).copies(""))
if os.fork():
    os.wait()
else:
    asyncio.run(asyncio.wait_for(open_url({s3.url("fork")!r}).copies(""), 20))
"""
    assert b"was forked after its parent" in (await anyio.run_process([sys.executable, "-c", script])).stderr


@pytest.mark.slow
async def test_backup_of_up_includes_its_payloads(tmp_path, monkeypatch):
    app = App(fog := Fog(Services("", ""), tmp_path), monkeypatch)
    app.configure(RUNTIME_DIR=str(tmp_path))
    try:
        up = fog.start(
            "up", app.target, "--data", "data", "-p", "1", CACHE_DIR=str(tmp_path / "worker"), **app.settings
        )
        await up.line(f"worker-{app.service.name} is up")
        app.service.url = app.service.store = json.loads((tmp_path / "data/up.json").read_text())["url"]
        async with app.service:
            await (handle := await app.code.reverse.submit(data(3))).outcome(60)
        assert (await fog.run("backup", "data", "copy")).code == 0
        await up.stop()
        await fog.start("up", "--data", "copy", **app.settings).line(" is up ")
        async with app.service:
            assert await handle.result(60) == data(3)[::-1]
    finally:
        fog.clean_up()


async def test_migrate_reports_the_payloads_that_it_leaves_behind(app):
    folder, target = app.fog.folder, app.fog.services
    local = {"services": Services("", ""), "RUNTIME_DIR": str(folder)}
    up = app.fog.start("up", app.target, "--data", "data", "-p", "1", **local)
    await up.line(f"worker-{app.service.name} is up")
    await app.fog.run("pause", **local)
    words = ("digest", "--service", app.target, "--file", f"source={app.file(3, 80).path}", "--no-wait")
    task_id = (await app.fog.run("submit", *words, **local)).out.strip()
    await up.stop()
    done = await app.fog.run("migrate", "--data", "data", "--to", target.amqp_url, "--store", target.redis_url, **local)
    assert done.code != 0
    assert "3.0 MiB of large values and files were not copied" in " ".join(done.err.split())
    app.configure(PAYLOADS__URL=(folder / "data" / "payloads").as_uri())
    await app.node()
    async with app.service:
        assert await app.service.handle(task_id).result(60) == sha256(data(3, 80))


@pytest.mark.slow
async def test_photos_example_shows_a_contact_sheet(tmp_path):
    script, port, album = Path(__file__).parents[3] / "examples/photos/web.py", free_port(), f"/albums/{uuid4()}"
    Image.frombytes("RGB", (2000, 1500), data(9_000_000 / MIB)).save(photo := BytesIO(), "JPEG", quality=95)
    assert photo.tell() > 3_000_000
    env = {key: value for key, value in os.environ.items() if "__" not in key} | {"FOGACTORS_CONSOLE__PORT": "0"}
    async with await anyio.open_process([sys.executable, script, "--port", str(port)], env=env, stdout=None) as server:
        try:
            async with httpx2.AsyncClient(base_url=f"http://127.0.0.1:{port}", trust_env=False, timeout=60) as client:

                async def is_ready() -> bool:
                    with suppress(httpx2.TransportError):
                        return "Contact sheet" in (await client.get("/")).text
                    return False

                await eventually(is_ready, timeout=60)
                for number, content in enumerate((photo.getvalue(), photo.getvalue(), b"not an image")):
                    await client.put(f"{album}/{number}/photo.jpg", content=content)
                sheet = await client.post(album)
        finally:
            server.send_signal(signal.SIGINT)
    assert Image.open(BytesIO(sheet.content)).size == (712, 712)
    assert server.returncode == 0
