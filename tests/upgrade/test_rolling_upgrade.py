"""The workers and clients of versions 0.3 and 0.4 share RabbitMQ and Redis under load, and lose nothing."""

import json
import re
from collections.abc import Iterator
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import anyio
import pytest
import redis

from fogactors.wire.access import User
from tests.services import ServiceUnavailable, skip_or_fail
from tests.store.walled import AclRedis
from tests.support.fog import Services, own_vhost
from tests.support.polling import eventually
from tests.upgrade.machines import PASSWORD, WAIT_S, Machine, result_of
from tests.upgrade.releases import NEW_PYTHON

pytestmark = [pytest.mark.slow, pytest.mark.services, pytest.mark.asyncio]

RELEASES = ("0.3", "0.4")
ROLES = {
    "operator": ("operator",),
    "reaper": ("dlq-reaper", "site-gateway"),
    "worker": ("task-worker", "task-submitter", "event-subscriber", "rpc-server"),
    "client": ("task-submitter", "event-publisher"),
}
"""The roles of each Redis user."""
REAPER = ("run", "dlq-reaper")
WORKER = ("worker", "app:shop", "--processes", "1")
MIN_RUNS = 30
"""The number of each client's tasks that a worker runs before the upgrade continues."""


@dataclass
class Upgrade:
    """A finished upgrade. `results` has the results that each release's client has received, by kind of work."""

    old: Machine
    new: Machine
    results: dict[str, dict[str, list[Any]]]

    def texts(self, kind: str, release: str) -> list[str]:
        """Return the arguments that a client has submitted for a kind of work, in order."""
        rounds = len(self.results[release]["task"])
        return [f"{kind} {number} from {release}" for number in range(rounds)]


@pytest.fixture(scope="module")
def store() -> Iterator[AclRedis]:
    users = {name: User(name, roles, password=PASSWORD) for name, roles in ROLES.items()}
    server = AclRedis(users | {"root": User("root", ("redis-admin",), password=PASSWORD)})
    try:
        anyio.run(server.start)
    except ServiceUnavailable as error:
        skip_or_fail(error)
    yield server
    anyio.run(server.stop, 0)


@pytest.fixture(scope="module")
def upgrade(
    old_python: Path, shared_services: Services, store: AclRedis, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Upgrade]:
    folder = tmp_path_factory.mktemp("upgrade")
    with own_vhost(shared_services) as broker:
        logins = {name: replace(broker, redis_url=store.url_of(name)) for name in ROLES}
        with (
            Machine(folder / "old", old_python, logins["operator"]) as old,
            Machine(folder / "new", NEW_PYTHON, logins["operator"]) as new,
        ):
            yield anyio.run(upgrade_under_load, old, new, store, logins)


async def upgrade_under_load(old: Machine, new: Machine, store: AclRedis, logins: dict[str, Services]) -> Upgrade:
    await load_acl(old, store)
    await old.run("topology", "apply")
    old_reaper = await old.serve(*REAPER, services=logins["reaper"])
    old_worker = await old.serve(*WORKER, services=logins["worker"])
    clients = {"0.3": old.start("client", "generate_load", services=logins["client"])}
    await wait_for_runs(old, "0.3")

    await load_acl(new, store)
    await new.run("topology", "apply")
    await wait_for_runs(old, "0.3")
    await old_reaper.stop()
    await new.serve(*REAPER, services=logins["reaper"])
    await new.serve(*WORKER, services=logins["worker"])
    clients["0.4"] = new.start("client", "generate_load", services=logins["client"])
    await wait_for_runs(new, *RELEASES)

    # A worker that has not been replaced yet must be able to start on the new topology.
    await old_worker.stop()
    old_worker = await old.serve(*WORKER, services=logins["worker"])
    await wait_for_runs(old, *RELEASES)
    await old_worker.stop()
    await wait_for_runs(new, *RELEASES)

    for machine in (old, new):
        (machine.folder / "stop").touch()
    return Upgrade(old, new, {release: await result_of(client) for release, client in clients.items()})


async def load_acl(machine: Machine, store: AclRedis) -> None:
    """Load the ACL file of a machine's release, with an extra user, because no role of 0.3 may run `ACL LOAD`."""
    users = [f'{name} = {{ roles = {json.dumps(roles)}, password = "{PASSWORD}" }}' for name, roles in ROLES.items()]
    (machine.folder / "users.toml").write_text("\n".join(["[users]", *users]))
    acl = await machine.run("--config", "users.toml", "access", "redis-acl")
    (store.home / "users.acl").write_text(f"{acl}user root on >{PASSWORD} ~* &* +@all\n")
    with redis.Redis.from_url(store.url_of("root")) as client:
        client.acl_load()


async def wait_for_runs(machine: Machine, *releases: str) -> None:
    """Wait until a machine has run `MIN_RUNS` more tasks from the client of each release."""
    start = len(machine.ledger())

    def has_run() -> bool:
        tasks = [line for line in machine.ledger()[start:] if line.startswith("task ")]
        return all(sum(f"from {release}" in line for line in tasks) >= MIN_RUNS for release in releases)

    await eventually(has_run, f"tasks from {releases} on {machine.folder.name}", WAIT_S)


def without_workers(lines: list[str]) -> list[str]:
    return [re.sub(r" on 0\.\d", "", line) for line in lines]


@pytest.mark.parametrize("release", RELEASES)
@pytest.mark.parametrize("kind", ["task", "limited"])
async def test_every_task_returns_its_result(upgrade: Upgrade, kind: str, release: str):
    assert without_workers(upgrade.results[release][kind]) == upgrade.texts(kind, release)


@pytest.mark.parametrize("release", RELEASES)
async def test_every_flow_returns_its_result(upgrade: Upgrade, release: str):
    branches = zip(upgrade.texts("left", release), upgrade.texts("right", release), strict=True)
    assert without_workers(upgrade.results[release]["flow"]) == [f"{left} + {right}" for left, right in branches]


@pytest.mark.parametrize("release", RELEASES)
async def test_every_file_is_intact(upgrade: Upgrade, release: str):
    assert [f"file {text[::-1]}" for text in upgrade.results[release]["file"]] == upgrade.texts("file", release)


@pytest.mark.parametrize("release", RELEASES)
async def test_every_event_is_handled(upgrade: Upgrade, release: str):
    def has_every_event() -> bool:
        handled = without_workers(upgrade.old.ledger() + upgrade.new.ledger())
        return set(upgrade.texts("event", release)) <= set(handled)

    await eventually(has_every_event, "the events")


@pytest.mark.parametrize("release", RELEASES)
async def test_every_tell_takes_effect_once_and_in_order(upgrade: Upgrade, release: str):
    for cart in range(5):
        total = sum(len(upgrade.texts("item", each)[cart::5]) for each in RELEASES)
        items = without_workers(await upgrade.new.call("items", f"cart-{cart}", total))
        assert [item for item in items if item.endswith(release)] == upgrade.texts("item", release)[cart::5]


async def test_clients_share_idempotency_keys(upgrade: Upgrade):
    rounds = max(len(results["shared"]) for results in upgrade.results.values())
    runs = [line for line in upgrade.old.ledger() + upgrade.new.ledger() if line.startswith("shared ")]
    assert sorted(without_workers(runs)) == sorted(f"shared {number}" for number in range(rounds))


async def test_status_reports_no_problems(upgrade: Upgrade):
    status = await upgrade.new.query("status")
    assert status["problems"] == []


async def test_new_acl_allows_the_commands_of_both_releases(upgrade: Upgrade, store: AclRedis):
    with redis.Redis.from_url(store.url_of("root"), decode_responses=True) as client:
        denied = {entry["object"] for entry in client.acl_log() if entry["username"] in ROLES}
    assert denied == {"config|get"}  # Both releases try to check the server's settings, which no role may read.
