"""`make demo-cluster`: run the demo on three RabbitMQ nodes under `NodeSentinel`, and kill the master.

The nodes come from the cluster tests' harness, which is why this command is not part of the package.
"""

import signal
import sys
from collections import Counter
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager
from functools import partial
from typing import Annotated, Any

import anyio
import typer

from fogactors.cli.common import Json
from fogactors.cli.demo.command import InputPath, Keep, Limit, NoFaults, NoLive, Out, find_inputs, run_demo
from fogactors.cli.demo.deployment import Deployment, ServerUrls, deploy
from fogactors.cli.demo.faults import FaultContext, Recovery, Stopwatch, submit_bad_input, wait_until, wait_until_busy
from fogactors.cli.demo.narrator import Narrator
from fogactors.cli.main import main
from fogactors.core.scopes import background
from fogactors.errors import ConfigError
from tests.roles.sentinel.broker_node import PASSWORD, Node
from tests.roles.sentinel.brokers import Brokers
from tests.services import ServiceUnavailable
from tests.services.releases import DEBIAN_REDIS, rabbitmq_release, version_here
from tests.services.roots import cached_root, ensure_root, require_privilege

POLL_S = 0.25
ACTIONS = {
    "Bootstrap": "is forming a new cluster",
    "Join": "is joining the cluster",
    "Start": "is starting RabbitMQ with its existing data",
}

app = typer.Typer(add_completion=False, pretty_exceptions_enable=False)


@app.command()
def demo_cluster(
    path: InputPath = None,
    out: Out = None,
    limit: Limit = None,
    keep: Keep = False,
    no_faults: NoFaults = False,
    no_live: NoLive = False,
    json: Json = False,
    yes: Annotated[bool, typer.Option("--yes", description="Install the servers without asking.")] = False,
) -> None:
    """Run the demo job on a three-node RabbitMQ cluster, and kill the master."""
    inputs = find_inputs(path, limit, out)
    install_servers(ask=sys.stdin.isatty() and not yes)
    with open_brokers() as brokers:
        faults = [submit_bad_input, partial(kill_master, brokers)]
        deployment = partial(deploy_on_cluster, brokers)
        run_demo(inputs, deployment, faults, out=out, keep=keep, no_faults=no_faults, no_live=no_live, json=json)


def install_servers(*, ask: bool) -> None:
    """Build the Debian roots for RabbitMQ and Redis, unless they are cached. Raises `ConfigError`."""
    suites = (rabbitmq_release(version_here()).suite, DEBIAN_REDIS.suite)
    try:
        require_privilege()
        if ask and not all(map(cached_root, suites)):
            typer.confirm("Install RabbitMQ and Redis?", default=True, abort=True, err=True)
        for suite in suites:
            anyio.run(ensure_root, suite)
    except ServiceUnavailable as error:
        raise ConfigError(str(error)) from error


@contextmanager
def open_brokers() -> Iterator[Brokers]:
    """Start Redis, and stop all servers afterward. Signals are ignored during the cleanup."""
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    with Brokers.open(version_here()) as brokers:
        try:
            yield brokers
        finally:
            for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
                signal.signal(number, signal.SIG_IGN)


@asynccontextmanager
async def deploy_on_cluster(brokers: Brokers, narrator: Narrator) -> AsyncIterator[Deployment]:
    narrator.report("info", "demo", "started Redis; forming the cluster takes a minute or two")
    brokers.start()
    async with background(partial(follow_sentinels, brokers, narrator)):
        await brokers.wait_whole()
        await brokers.wait_settled()
        master = await brokers.node_of_master()
        narrator.report("info", master.host, "is the master; every queue has three replicas")
        survivor = next(node for node in brokers.nodes if node is not master)
        hosts = ",".join(f"127.0.0.1:{node.port}" for node in brokers.nodes)
        urls = ServerUrls(
            bus=f"amqp://admin:{PASSWORD}@{hosts}/%2Ffog",
            store=brokers.redis.url,
            management=f"http://admin:{PASSWORD}@127.0.0.1:{survivor.port + 1}",
        )
        async with deploy(narrator, urls) as deployment:
            yield deployment


async def follow_sentinels(brokers: Brokers, narrator: Narrator) -> None:
    """Narrate the sentinels' logs until cancelled."""
    positions = Counter[Node]()
    while True:
        for node in brokers.nodes:
            events = node.events("ClusterPlanned", "ClusterChanged")
            for event in events[positions[node] :]:
                narrate(narrator, node, event)
            positions[node] = len(events)
        await anyio.sleep(POLL_S)


def narrate(narrator: Narrator, node: Node, event: dict[str, Any]) -> None:
    match event:
        case {"action": action} if action in ACTIONS:
            narrator.report("info", node.host, f"NodeSentinel {ACTIONS[action]}")
        # Before the job starts, nodes are down only because they have not joined yet.
        case {"condition": "node_down", "active": True, "member": member} if narrator.started:
            narrator.report("warning", node.host, f"NodeSentinel noticed that {member.partition('@')[0]} is down")


async def kill_master(brokers: Brokers, demo: FaultContext) -> Recovery:
    """Kill the master and its sentinel, and restart them after another node has taken over."""
    master = await brokers.node_of_master()
    await wait_until_busy(demo)
    master.kill9()
    stopwatch = Stopwatch("master killed")
    demo.narrator.report("fault", "demo", f"killed {master.host}, the master, with SIGKILL")

    successor = master
    while successor is master:
        await anyio.sleep(POLL_S)
        successor = await brokers.node_of_master()
    stopwatch.record("new master")
    demo.narrator.report("recovery", successor.host, "NodeSentinel acquired the master lease")

    # Delay the restart until the failure is reported, so that the narration shows which sentinel detected it.
    while not is_reported_down(master, successor):  # noqa: ASYNC110
        await anyio.sleep(POLL_S)
    await anyio.sleep(POLL_S)  # Let `follow_sentinels` print the report first.
    demo.narrator.report("info", "demo", f"restarting {master.host}")
    master.start()
    await brokers.wait_whole()
    await wait_until(lambda: not demo.narrator.disconnected)
    stopwatch.record("three replicas again")
    demo.narrator.report("recovery", master.host, "rejoined the cluster; every queue has three replicas")
    return stopwatch.recovery


def is_reported_down(node: Node, observer: Node) -> bool:
    changes = [event for event in observer.events("ClusterChanged") if event["member"] == node.name]
    return bool(changes) and changes[-1]["active"]


if __name__ == "__main__":
    main(app)
