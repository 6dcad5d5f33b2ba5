"""`fogactors cluster`: decisions about the broker cluster that only a person can make. Runs on a sentinel's host."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Annotated, Final

import anyio
import typer
from msgspec.structs import replace

from fogactors.cli.common import in_loop, load_settings, print_stderr
from fogactors.cluster.config import ClusterConfig, node_name
from fogactors.cluster.ctl import Ctl, CtlFailed
from fogactors.cluster.data import DataDir
from fogactors.cluster.peers import inspect_peers
from fogactors.cluster.plan import View, recovery_blocker
from fogactors.cluster.server import environment
from fogactors.config.settings import Settings
from fogactors.errors import ConfigError, StoreError
from fogactors.roles.sentinel.builder import blank_lease
from fogactors.runtime.connect import connect

EXIT_REJECTED: Final = 1
DONE_S: Final = 600.0

cluster = typer.Typer(no_args_is_help=True, help="Recover the broker cluster.")


@cluster.callback()
def group() -> None:
    """Recover the broker cluster."""


@cluster.command()
@in_loop
async def recover(
    lost: Annotated[
        list[str] | None,
        typer.Option(
            "--lost", metavar="NODE", help="A node whose data is lost for good, if it cannot report that itself."
        ),
    ] = None,
    yes: Annotated[bool, typer.Option("--yes", help="Do not ask.")] = False,
) -> int:
    """Continue with only this node's data, after a majority of the brokers has lost its data for good.

    Run it on the node that has kept its data. It does nothing while a majority may come back."""
    settings = load_settings()
    config = settings.cluster
    if config.node not in config.nodes:
        raise ConfigError(
            "[cluster] nodes does not name this node; run this in the container of the broker that is left"
        )
    abandoned = frozenset(node_name(each) for each in lost or ())
    if unknown := sorted(abandoned - {*config.peers}):
        raise ConfigError(f"--lost {unknown[0]}: expected one of {', '.join(config.peers)}")
    data = DataDir(Path(config.data_dir), config.node)
    view = await _read_view(settings, config, data, abandoned)
    reason = recovery_blocker(view)
    if reason:
        print_stderr(f"cannot recover: {reason}")
        return EXIT_REJECTED
    others = ", ".join(config.peers)
    print(f"{config.node} becomes a cluster of its own with the data that it has; {others} join it as blank nodes.")
    print("Messages that only they had are lost, and so are those that were confirmed before they reached this node.")
    if not yes and not typer.confirm("Recover?"):
        return EXIT_REJECTED
    data.mark("recover", *sorted(abandoned))
    with anyio.move_on_after(DONE_S):
        while data.marked("recover"):  # noqa: ASYNC110 - the sentinel is another process
            await anyio.sleep(1.0)
        print("recovered; the other nodes join by themselves")
        return 0
    print_stderr(f"not recovered within {DONE_S:g} s; the sentinel of {config.node} goes on with it, see its log")
    return EXIT_REJECTED


async def _read_view(settings: Settings, config: ClusterConfig, data: DataDir, abandoned: frozenset[str]) -> View:
    """Return the cluster's state for `recovery_blocker`. The sentinel checks it again before it acts."""
    ctl = Ctl(config.node, config.command, environment(config, os.environ))
    try:
        members = (await ctl.status()).members
    except CtlFailed:  # without a majority it may not answer
        members = frozenset[str]()
    peers = await inspect_peers(ctl, config.peers, config.epmd_port)
    try:
        async with connect(settings, "recover") as clients:
            store = await clients.open_store()
            blank = {peer.name for peer in peers if await store.holder(blank_lease(peer.name)) == peer.name}
    except StoreError:  # Redis may be lost as well; then --lost says it
        blank = set[str]()
    return View(
        node=config.node,
        nodes=config.nodes,
        data=data.state(),
        members=members,
        peers=tuple(replace(peer, blank=peer.reachability != "up" and peer.name in blank) for peer in peers),
        abandoned=abandoned,
    )
