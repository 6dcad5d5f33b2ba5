"""Perform every operation in every context, with an edge site and a center that runs on RabbitMQ and Redis.

Each process has a separate payload cache, and the center's processes have only the permissions of their roles.
"""

import os
import shutil
import sys
from collections.abc import Iterator
from secrets import token_hex

import anyio
import pytest
from msgspec import json

from fogactors.wire.access import User
from tests.service.contexts import matrix_app
from tests.service.contexts.matrix import COLUMNS, EFFECTS, PAGE, WITHOUT_FILES, Effect, updated_page
from tests.service.contexts.matrix_app import Cell, Observation
from tests.support.errors import Mentions
from tests.support.fog import Fog, Services
from tests.support.page import free_port
lazy from tests.edge.centers import logged_in, restricted_center

SITE = f"north-{token_hex(3)}"
PASSWORD = token_hex(12)
SENDER = ("task-submitter", "event-publisher", "rpc-caller")
CLIENT = User(f"client-{token_hex(3)}", SENDER, password=PASSWORD)
WORKER = User(f"worker-{token_hex(3)}", (*SENDER, "task-worker", "event-subscriber", "rpc-server"), password=PASSWORD)
GATEWAY = User(f"reaper-{token_hex(3)}", ("dlq-reaper", "site-gateway"), password=PASSWORD)
STARTED_AT_SITE = (*COLUMNS["Site"], *COLUMNS["Offloadable task"])
RUN_AT_SITE = ("site", "kept")


def all_cells() -> Iterator[tuple[Cell, Effect]]:
    for operation, effects in EFFECTS.items():
        for contexts, of_column in zip(COLUMNS.values(), effects, strict=True):
            for context in contexts:
                effect = of_column
                if effect is Effect.NOT_IN_PROCESS:
                    effect = Effect.ERROR if context == "child" else Effect.YES
                yield Cell(context, operation, has_file=False), effect
                if operation not in WITHOUT_FILES:
                    yield Cell(context, operation, has_file=True), effect


CELLS = dict(all_cells())


async def start_machines(fog: Fog, center: Services) -> Services:
    """Start the center's processes and the site, and return the site's URLs."""
    shutil.copy(matrix_app.__file__, fog.folder)
    grants = ("--submits", "matrix", "--submits", "matrix-hub", "--publishes", "matrix-hub.#")
    added = await fog.run("site", "add", SITE, *grants)
    assert added.code == 0, added

    processes = [fog.start("run", "dlq-reaper", services=logged_in(GATEWAY, center), CACHE_DIR="gateway-cache")]
    for service in ("matrix", "hub"):
        worker = fog.start(
            *("worker", f"matrix_app:{service}", "--cpu", "8", "--memory-mb", "20000", "--processes", "1"),
            services=logged_in(WORKER, center),
            via=("env", "MACHINE=center"),
            CACHE_DIR=f"{service}-cache",
        )
        processes.append(worker)
    for process in processes:
        await process.line(" is up ")

    address = f"127.0.0.1:{free_port()}"
    site = fog.start(
        *("up", "matrix_app:matrix", "--join", added.out.strip(), "--data", "site", "--listen", address),
        services=Services("", ""),
        via=("env", "MACHINE=site"),
        CACHE_DIR="site-cache",
        UP__PASSWORD=PASSWORD,
        CONSOLE__PORT="0",
        RUNTIME_DIR=str(fog.folder),
        NODE__MEMORY_MB="1000",
        UPLINK__EVENTS="matrix-hub.#",
    )
    await site.line("worker-matrix is up")
    url = f"amqp://up:{PASSWORD}@{address}"
    return Services(url, "", url)


async def observe(fog: Fog, machine: str, servers: Services, cells: list[Cell]) -> dict[str, Observation]:
    inherited = {name: value for name, value in os.environ.items() if not name.startswith("FOGACTORS_")}
    env = inherited | servers.environment() | {"MACHINE": machine, "FOGACTORS_CACHE_DIR": f"{machine}-client-cache"}
    command = [sys.executable, "matrix_app.py", json.encode(cells).decode()]
    done = await anyio.run_process(command, cwd=fog.folder, env=env, check=False)
    assert done.returncode == 0, done.stderr.decode()
    return json.decode(done.stdout, type=dict[str, Observation])


async def observe_all(fog: Fog, center: Services) -> dict[str, Observation]:
    try:
        site = await start_machines(fog, center)
        central_cells = [cell for cell in CELLS if cell.context not in STARTED_AT_SITE]
        site_cells = [cell for cell in CELLS if cell.context in STARTED_AT_SITE]
        at_center = await observe(fog, "center", logged_in(CLIENT, center), central_cells)
        at_site = await observe(fog, "site", site, site_cells)
        return at_center | at_site
    finally:
        await fog.run("site", "remove", SITE)


@pytest.fixture(scope="module")
def observations(services: Services, tmp_path_factory: pytest.TempPathFactory) -> dict[str, Observation]:
    """Observe all the cells concurrently, because most of their time is spent waiting."""
    with restricted_center(services, [CLIENT, WORKER, GATEWAY]) as center:
        fog = Fog(center, tmp_path_factory.mktemp("matrix"))
        try:
            return anyio.run(observe_all, fog, center)
        finally:
            fog.clean_up()
            sys.stdout.write(fog.transcript())


def expected(cell: Cell, effect: Effect) -> Observation:
    machine = "site" if cell.context in RUN_AT_SITE else "center"
    receiver = "site" if effect is Effect.FROM_SITE else "center"
    reply = f"reply to {cell.name}"
    match cell.operation:
        case "tell" | "publish":
            return Observation(machine, received=[f"{receiver}: {cell.name}"])
        case "query":
            return Observation(machine, reply)
        case "cancel":
            return Observation(machine, "cancelled")
        case "limits":
            return Observation(machine, "0")
        case "step":
            runs = 2 if effect is Effect.NOT_SAVED else 1
            return Observation(machine, reply, received=[f"{machine}: {cell.name}"] * runs)
        case "progress":
            return Observation(machine, received=[] if effect is Effect.NOT_SAVED else [f"0.5: {cell.name}"])
        case _:
            return Observation(machine, reply, received=[f"{receiver}: {cell.name}"])


@pytest.mark.slow
@pytest.mark.services
@pytest.mark.parametrize(
    "cell", [cell for cell in CELLS if CELLS[cell] is not Effect.ERROR], ids=lambda cell: cell.name
)
@pytest.mark.part("edge")
def test_operation_has_the_documented_effect(observations, cell):
    assert observations[cell.name] == expected(cell, CELLS[cell])


@pytest.mark.part("edge")
@pytest.mark.services
@pytest.mark.parametrize("cell", [cell for cell in CELLS if CELLS[cell] is Effect.ERROR], ids=lambda cell: cell.name)
def test_unsupported_operation_suggests_an_alternative(observations, cell):
    in_turn = {
        "result": "use self.ctx.submit",
        "ask": "use tell",
        "limits": "to a task",
        "signal": "to a task",
        "stream": "to a task",
    }
    elsewhere = {"child": "process=True", "site": "submit a central task"}
    advice = elsewhere.get(cell.context, "submit a task without offload=True")
    if cell.operation == "wait":
        advice = "offload=True" if cell.context in COLUMNS["Offloadable task"] else "only a task"
    elif cell.context == "turn":
        advice = in_turn[cell.operation]
    elif (cell.context, cell.operation) == ("offloaded-child", "limits"):  # The child process rejects it first.
        advice = elsewhere["child"]
    assert observations[cell.name].error == Mentions(advice)


def test_reference_table_is_up_to_date():
    assert PAGE.read_text() == updated_page()
