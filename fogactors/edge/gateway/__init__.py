"""The site gateway, which handles the requests of edge sites at the center. It runs in a reaper's process.

| Module | Content |
|---|---|
| `actor` | The supervised actor, which serves each enrolled site |
| `session` | One site's requests and heartbeats |
| `peer` | One site's grants and transfers |
| `submissions` | The messages from its backlog |
| `deliveries` | The tasks and results for the site |

Several gateways can run concurrently. The broker delivers all of a site's requests to one of them, and redelivers the
pending ones to another gateway if that one fails.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager, suppress
from functools import partial
from typing import Any, Final

import anyio

from fogactors.core import StartChild
from fogactors.core.scopes import background
from fogactors.errors import ActorError, StoreError
from fogactors.roles import ROOT
from fogactors.runtime.program import START_S, Program
from fogactors.store import Store
from fogactors.store.sites import SITES

REFRESH_S: Final = 10.0
"""The interval at which a gateway reads the enrollments, in case it has missed a notification, in seconds."""


@asynccontextmanager
async def watching_sites(store: Store) -> AsyncGenerator[asyncio.Event]:
    """Yield an event that is set whenever the enrollments may have changed."""
    changed = asyncio.Event()

    async def tick() -> None:
        while True:
            changed.set()
            await anyio.sleep(REFRESH_S)

    kind: Any = dict
    listen = partial(
        store.subscribe, SITES, kind, lambda _: changed.set(), retry_s=REFRESH_S, on_subscribed=changed.set
    )
    async with background(tick, listen):
        yield changed


async def start_gateway(program: Program) -> None:
    """Add the gateway to a program as soon as a site is enrolled. A system without sites does not load it."""
    async with watching_sites(program.clients.store) as changed:
        while await changed.wait():
            changed.clear()
            with suppress(StoreError, ActorError):
                if await program.clients.store.sites.read():
                    from fogactors.edge.gateway.actor import tree

                    await program.system.ref(ROOT).ask(StartChild(tree(program)), timeout=START_S)
                    return
