"""The Helm chart on a real Kubernetes, in a namespace that enforces the restricted Pod Security Standard."""

import json
import shutil
import sys
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest

from tests.platforms.kubernetes import PAUSE_IMAGE, Kubernetes, kubernetes
from tests.services import ServiceUnavailable, skip_or_fail
from tests.swarm.bases import ensure_base
from tests.swarm.hosts import Engine
from tests.swarm.shell import DOCKER, SwarmFailed, run, wait_for
from tests.swarm.testbed import testbed as make_testbed

pytestmark = [pytest.mark.system, pytest.mark.slow]
WORKERS = "app.kubernetes.io/component=worker"
SERVERS = """
echo '[rabbitmq_management].' >/etc/rabbitmq/enabled_plugins
printf 'default_user = fog\\ndefault_pass = fog\\n' >/etc/rabbitmq/rabbitmq.conf
redis-server --requirepass fog --dir /tmp --appendonly yes &
exec rabbitmq-server
"""
LOAD = "import asyncio, application; asyncio.run(application.main('load'))"


@dataclass
class Installation:
    """The release `shop`. `images` contains the application's images by the value of their `RELEASE` variable."""

    cluster: Kubernetes
    chart: str
    images: dict[str, str]
    urls: dict[str, str]

    def helm(self, command: str, release: str, *options: str, code: int = 0) -> None:
        image = f"--set=image={self.images[release]}"
        # All pods share one small node.
        small = ("--set=worker.resources.requests.cpu=50m", "--set=worker.resources.requests.memory=128Mi")
        words = ("helm", command, "shop", self.chart, "-n", "shop", "--wait", image, *small, *options)
        self.cluster.run(*words, timeout=600, code=code)

    def kubectl(self, *words: str) -> str:
        return self.cluster.run("kubectl", "-n", "shop", *words, timeout=300)


def fogactors(folder: Path, builder: Engine, *words: str) -> str:
    environment = {
        "DOCKER": DOCKER,
        "DOCKER_HOST": builder.socket,
        "DOCKER_BUILDKIT": "0",
        "FOG_REGISTRY": "local.test",
    }
    environment["BASE_PYTHON"] = ensure_base(builder, "python")
    command = ("env", "-C", str(folder), sys.executable, "-m", "fogactors", "deploy", *words)
    return run(command, env=environment, timeout=1200)


def build_images(folder: Path, builder: Engine) -> dict[str, str]:
    """Build two working releases and a broken one, as the guide describes."""
    folder.mkdir()
    shutil.copy(Path(__file__).with_name("application.py"), folder)
    fogactors(folder, builder, "init", "application:service")
    images: dict[str, str] = {}
    for release, line in (("first", ""), ("second", ""), ("broken", "RUN echo 'import missing' >>application.py")):
        with (folder / "Dockerfile").open("a") as file:
            file.write(f"ENV RELEASE={release}\n{line}\n")
        images[release] = fogactors(folder, builder, "build", "--no-servers", "--options=--network=host").split()[-1]
    return images


def start_servers(cluster: Kubernetes, image: str) -> dict[str, str]:
    """Run RabbitMQ and Redis outside the release, and return the variables with their URLs."""
    container = {"name": "servers", "image": image, "command": ["sh", "-c", SERVERS]}
    container |= {"securityContext": {"runAsUser": 999}, "readinessProbe": {"tcpSocket": {"port": 15672}}}
    pod = {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "servers", "labels": {"app": "servers"}}}
    cluster.run("kubectl", "create", "-f", "-", stdin=json.dumps(pod | {"spec": {"containers": [container]}}))
    cluster.run("kubectl", "wait", "--for=condition=Ready", "pod/servers", "--timeout=300s", timeout=330)
    address = cluster.pods("app=servers")[0]["status"]["podIP"]
    return {"bus": f"amqp://fog:fog@{address}/%2F", "store": f"redis://:fog@{address}:6379/0"}


@pytest.fixture(scope="module")
def shop() -> Iterator[Installation]:
    try:
        with make_testbed() as bed, kubernetes(bed.folder / "kubernetes") as cluster:
            builder = bed.builder
            images = build_images(bed.folder / "project", builder)
            pause = f'FROM {images["first"]}\nENTRYPOINT ["sleep", "infinity"]\n'
            builder.docker("build", "--tag", PAUSE_IMAGE, "-", stdin=pause)
            servers = ensure_base(builder, "rabbitmq-4.3")  # This stand-in also contains Redis.
            cluster.load_images(builder, PAUSE_IMAGE, servers, *images.values())

            chart = fogactors(bed.folder, builder, "path", "chart").strip()
            shop = Installation(cluster, chart, images, start_servers(cluster, servers))
            cluster.run("kubectl", "create", "namespace", "shop")
            cluster.run("kubectl", "label", "namespace", "shop", "pod-security.kubernetes.io/enforce=restricted")
            keys = [f"--from-literal={name}-url={url}" for name, url in shop.urls.items()]
            shop.kubectl("create", "secret", "generic", "fogactors", *keys, "--from-literal=console-token=a-long-token")
            shop.helm("install", "first")
            yield shop
    except ServiceUnavailable as error:
        skip_or_fail(error)


def test_installation_is_healthy(shop: Installation) -> None:
    def is_healthy() -> bool:
        try:
            return "no problems" in shop.kubectl("exec", "deployment/shop-console", "--", "fogactors", "status")
        except SwarmFailed:
            return False

    wait_for("a healthy status", is_healthy, timeout=120, every=5)
    for service, url in (("metrics", "9464/metrics"), ("console", "8460/login")):
        selector = f"kubernetes.io/service-name=shop-{service}"
        address = shop.kubectl("get", "endpointslices", "-l", selector, "-o=jsonpath={..addresses[0]}")
        fetch = f"import urllib.request as r; r.build_opener(r.ProxyHandler({{}})).open('http://{address}:{url}')"
        shop.cluster.run(sys.executable, "-c", fetch)


def test_killed_pod_and_upgrades_lose_no_task(shop: Installation) -> None:
    cluster = shop.cluster
    variables = [f"--env=FOGACTORS_{name.upper()}__URL={url}" for name, url in shop.urls.items()]
    pod = ("load", f"--image={shop.images['first']}", "--restart=Never", *variables)
    cluster.run("kubectl", "run", *pod, "--command", "--", "python", "-c", LOAD)

    def running_tasks() -> list[dict]:
        return json.loads(
            shop.kubectl("exec", "deployment/shop-console", "--", "fogactors", "queues", "work.*", "--json")
        )

    wait_for("running tasks", lambda: any(queue["held"] for queue in running_tasks()["queues"]), timeout=180)
    victim = cluster.pods(WORKERS)[0]
    container = victim["status"]["containerStatuses"][0]["containerID"].partition("://")[2]
    cluster.run("ctr", "--namespace", "k8s.io", "tasks", "kill", "--all", "--signal", "SIGKILL", container)
    shop.kubectl("delete", "pod", victim["metadata"]["name"], "--force")
    shop.kubectl("rollout", "status", "deployment/shop-worker")

    shop.helm("upgrade", "second")
    working = {pod["metadata"]["name"] for pod in cluster.pods(WORKERS)}
    shop.helm("upgrade", "broken", "--rollback-on-failure", "--timeout=90s", code=1)
    assert {pod["metadata"]["name"] for pod in cluster.pods(WORKERS)} == working

    cluster.run("kubectl", "exec", "load", "--", "touch", "/tmp/stop")
    wait_for("the load to finish", lambda: cluster.pods("run=load")[0]["status"]["phase"] != "Running", timeout=240)
    output = cluster.run("kubectl", "logs", "load")
    print(f"tasks by release: {output}")  # noqa: T201 - pytest reports it
    assert cluster.pods("run=load")[0]["status"]["phase"] == "Succeeded", output
    assert json.loads(output.splitlines()[-1]).keys() == {"first", "second"}
