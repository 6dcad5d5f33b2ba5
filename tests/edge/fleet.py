"""A center and edge sites that are real `fogactors up` processes, and the wheels that are deployed to them."""

from __future__ import annotations

import json
import zipfile
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from secrets import token_hex
from typing import Any

from fogactors import Service
from tests.support.fog import Command, Done, Fog, Services
from tests.support.page import free_port
from tests.support.polling import eventually

PASSWORD = token_hex(12)
WAIT_S = 150

HUB = """
from pathlib import Path

from fogactors import Context, Service

hub = Service("hub")


@hub.task(name="save")
async def save(reading: str, ctx: Context = Context()) -> None:
    with Path("saved.txt").open("a") as file:
        file.write(f"{ctx.origin} {reading}\\n")
"""

APP = """
import asyncio
import os
from pathlib import Path

from fogactors import Service, release_file, use

{prelude}
__version__ = "{version}"
hub = Service("hub")
cams = Service("cams")


@hub.task(name="save")
async def save(reading: str) -> None: ...


@cams.resource
def model():
    path = release_file("model.txt")
    text = path.read_text() if path.exists() else "model 0"
    if not text.startswith("model"):
        raise ValueError("the model is damaged")
    yield text[:20]


@cams.task(name="describe", retry=5)
async def describe(loaded: str = use(model)) -> str:
    return f"{{__version__}} {{loaded}}"


@cams.task(name="analyze", retry=5)
async def analyze(reading: str, loaded: str = use(model)) -> None:
    await save.submit(reading)


@cams.task(name="crunch", process=True)
def crunch() -> str:
    return f"{{__version__}} {{release_file('model.txt').read_text()[:20]}}"


@cams.task(name="inspect")
async def inspect(seconds: float = 0) -> None:
    print("looking at the lens", flush=True)
    await asyncio.sleep(seconds)
    if not Path("lens").exists():
        raise FileNotFoundError("the lens is missing")


{postlude}
"""


def application(version: str, prelude: str = "", postlude: str = "") -> str:
    """Return the source of the sites' module `camera_app`."""
    return APP.format(version=version, prelude=prelude, postlude=postlude)


def write_wheel(folder: Path, name: str, version: str, modules: Mapping[str, str], needs: Sequence[str] = ()) -> Path:
    """Write a wheel that has the given modules and requirements, and return its path."""
    folder.mkdir(parents=True, exist_ok=True)
    path = folder / f"{name}-{version}-py3-none-any.whl"
    info = f"{name}-{version}.dist-info"
    requirements = "".join(f"Requires-Dist: {requirement}\n" for requirement in needs)
    members = {f"{module}.py": source for module, source in modules.items()}
    members[f"{info}/METADATA"] = f"Metadata-Version: 2.1\nName: {name}\nVersion: {version}\n{requirements}"
    members[f"{info}/WHEEL"] = "Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n"
    members[f"{info}/RECORD"] = "".join(f"{member},,\n" for member in (*members, f"{info}/RECORD"))
    with zipfile.ZipFile(path, "w") as archive:
        for member, text in members.items():
            archive.writestr(zipfile.ZipInfo(member), text)
    return path


@dataclass
class RealSite:
    """An edge site. Its original code is in its working directory."""

    name: str
    fog: Fog
    token: str
    port: int = field(default_factory=free_port)
    process: Command = field(init=False)

    @property
    def releases(self) -> Path:
        return self.fog.folder / "releases"

    @property
    def url(self) -> str:
        return f"amqp://up:{PASSWORD}@127.0.0.1:{self.port}"

    def write_code(self, source: str) -> None:
        (self.fog.folder / "camera_app.py").write_text(source)

    def start(self, *options: str, via: Sequence[str] = (), **settings: str) -> Command:
        settings = {"HEARTBEAT__INTERVAL_S": "2", "HEARTBEAT__TTL_S": "20", "TASKS__UNKNOWN_FOR_S": "600"} | settings
        self.process = self.fog.start(
            *("up", "camera_app:cams", "--join", self.token, "--data", "data", "--listen", f"127.0.0.1:{self.port}"),
            *options,
            via=("env", "PIP_NO_INDEX=1", "PYTHONDONTWRITEBYTECODE=1", *via),
            **_machine(self.fog.folder) | settings,
        )
        return self.process

    async def start_with_releases(self, **options: Any) -> None:
        await self.start("--releases", str(self.releases), **options).line("UplinkHealthy", WAIT_S)

    def client(self) -> Service:
        return Service("cams", url=self.url, store=self.url)

    async def describe(self) -> str:
        """Return the version and the model that the site's worker is running."""
        async with self.client() as cams:
            handle = await cams.task(name="describe")(_describe).submit()
            return await handle.result(WAIT_S)


@dataclass
class Fleet:
    """A center, and the sites that have been added to it."""

    fog: Fog
    center: Services
    sites: list[RealSite] = field(default_factory=list)

    @classmethod
    @contextmanager
    def open(cls, folder: Path, center: Services | None = None) -> Iterator[Fleet]:
        """Yield a fleet, and kill its processes afterward. Call `start_center` unless `center` is given."""
        url = f"amqp://up:{PASSWORD}@127.0.0.1:{free_port()}"
        fleet = cls(Fog(Services("", ""), folder), center or Services(url, "", url))
        try:
            yield fleet
        finally:
            for fog in (*(site.fog for site in fleet.sites), fleet.fog):
                fog.clean_up()
                print(fog.transcript())  # noqa: T201 - pytest shows this if the test fails

    async def start_center(self, source: str = HUB) -> None:
        (self.fog.folder / "hub_app.py").write_text(source)
        options = ("--data", "data", "--listen", self.center.address, "--processes", "1")
        self.process = self.fog.start("up", "hub_app:hub", *options, **_machine(self.fog.folder))
        await self.process.line("the server is up", WAIT_S)

    async def add_site(self, name: str, *options: str) -> RealSite:
        added = await self.run("site", "add", name, "--runs", "cams", "--submits", "hub", *options)
        assert added.code == 0, added
        folder = self.fog.folder / name
        folder.mkdir()
        site = RealSite(name, Fog(Services("", ""), folder), added.out.strip())
        site.write_code(application("1.0"))
        self.sites.append(site)
        return site

    def start(self, *words: str, services: Services | None = None) -> Command:
        """Start an operator's command."""
        return self.fog.start(*words, services=services or self.center, CACHE_DIR=str(self.fog.folder / "operator"))

    async def run(self, *words: str, services: Services | None = None) -> Done:
        return await self.start(*words, services=services).wait(WAIT_S)

    def release(self, version: str, model: str = "", needs: Sequence[str] = (), **code: str) -> list[str]:
        """Write a release, and return the arguments that deploy it."""
        folder = self.fog.folder / f"release-{version}"
        modules = {"camera_app": application(version, **code)}
        wheel = write_wheel(folder, "camera_app", version, modules, ("fogactors", *needs))
        (folder / "model.txt").write_text(model or f"model {version}")
        return ["site", "deploy", str(wheel), "--file", str(folder / "model.txt"), "--timeout", "12"]

    async def listed(self) -> dict[str, Any]:
        """Return the rows of `fogactors site list`, by name."""
        return {row["name"]: row for row in json.loads((await self.run("site", "list", "--json")).out)}

    async def problems(self) -> dict[str, str]:
        """Return the summary of each problem in `fogactors status`, by code."""
        status = json.loads((await self.run("status", "--json")).out)
        return {problem["code"]: problem["what"] for problem in status["problems"]}

    async def wait_for_release(self, name: str, state: str = "done") -> dict[str, Any]:
        """Wait until a site has finished its order, and return the site's release."""
        release: dict[str, Any] = {}

        async def has_finished() -> bool:
            release.update((await self.listed())[name]["release"])
            return release["state"] in ("done", "failed")

        await eventually(has_finished, f"the release of {name}", WAIT_S)
        assert release["state"] == state, release
        return release

    def saved(self) -> set[str]:
        """Return the readings that the center has saved, each as `<site> <reading>`."""
        path = self.fog.folder / "saved.txt"
        return set(path.read_text().splitlines()) if path.exists() else set()


async def _describe() -> str: ...


def _machine(folder: Path) -> dict[str, str]:
    return {
        "UP__PASSWORD": PASSWORD,
        "CONSOLE__PORT": "0",
        "CACHE_DIR": str(folder / "cache"),
        "RUNTIME_DIR": str(folder),
    }
