"""Build the project's images on stand-in bases, plus a load generator image that extends fogactors as users do."""

import shutil
import sys
from pathlib import Path

from tests.swarm.bases import base_variables, ensure_base
from tests.swarm.hosts import REGISTRY
from tests.swarm.shell import DOCKER, run
from tests.swarm.testbed import Testbed

ROOT = Path(__file__).parents[2]
LOAD_IMAGE = "fogactors-load"
LOAD_MODULES = "tests.swarm.work"
_BUILD_S = 1200
_PUSH_S = 300
# The test files that the load generator needs. The base image already contains fogactors.
_LOAD_FILES = ("tests/__init__.py", "tests/swarm/__init__.py", "tests/swarm/ledger.py", "tests/swarm/orders.py")
_LOAD_FILES = (
    *_LOAD_FILES,
    "tests/swarm/load.py",
    "tests/swarm/mixed.py",
    "tests/swarm/stall.py",
    "tests/swarm/work.py",
)


def build(bed: Testbed, version: str) -> str:
    """Build and push all images for RabbitMQ `version`, such as "4.3", and return their tag in the hosts' registry.

    Raise `ServiceUnavailable` if a base image cannot be created on this machine, or `SwarmFailed` if a command fails.
    """
    tag = f"on-{version}"
    builder = bed.builder
    environment = {
        "DOCKER": DOCKER,
        "DOCKER_HOST": builder.socket,
        "DOCKER_BUILDKIT": "0",
        "FOG_REGISTRY": f"{REGISTRY}/",
        "FOG_VERSION": tag,
        **base_variables(builder, version),
    }
    command = (sys.executable, "-m", "fogactors", "deploy", "build", "--push", "--options", "--network host --quiet")
    run(("env", "-C", str(bed.folder), *command), timeout=_BUILD_S, env=environment)
    _build_load(bed, tag)
    builder.docker("push", "--quiet", f"{REGISTRY}/{LOAD_IMAGE}:{tag}", timeout=_PUSH_S)
    return tag


def retag(bed: Testbed, tag: str, fresh: str) -> None:
    """Push all images under a second tag to simulate a new release."""
    for name in ("fogactors", "fogactors-redis", "fogactors-rabbitmq", LOAD_IMAGE):
        bed.push(f"{REGISTRY}/{name}:{tag}", f"{name}:{fresh}")


def _build_load(bed: Testbed, tag: str) -> None:
    context = bed.folder / "load"
    shutil.rmtree(context, ignore_errors=True)
    for name in _LOAD_FILES:
        (context / name).parent.mkdir(parents=True, exist_ok=True)
        shutil.copyfile(ROOT / name, context / name)
    lines = (f"FROM {REGISTRY}/fogactors:{tag}", "COPY tests /srv/fogactors/tests")
    (context / "Dockerfile").write_text("\n".join(lines) + "\n", encoding="ascii")
    bed.builder.docker("build", "--quiet", "--tag", f"{REGISTRY}/{LOAD_IMAGE}:{tag}", str(context), timeout=_BUILD_S)


def above_base_mb(bed: Testbed, tag: str) -> float:
    """Return the unpacked size of the `fogactors` image excluding its base, in MB (10**6 bytes)."""
    names = (f"{REGISTRY}/fogactors:{tag}", ensure_base(bed.builder, "python"))
    image, base = (int(bed.builder.docker("image", "inspect", "--format", "{{.Size}}", name)) for name in names)
    return round((image - base) / 1e6, 1)
