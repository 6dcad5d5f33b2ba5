"""The `fogactors limit` commands and `Service.limits`, on RabbitMQ and Redis with the permissions of each role."""

import json
import shutil
from secrets import token_hex

import pytest

from fogactors import Service
from fogactors.wire.access import User
from tests.cli import limited_app
from tests.support.errors import Mentions
from tests.support.fog import Fog
from tests.support.polling import eventually
lazy from tests.edge.centers import logged_in, restricted_center

pytestmark = [pytest.mark.services, pytest.mark.asyncio, pytest.mark.part("edge")]

PASSWORD = token_hex(12)
CLIENT = User(f"client-{token_hex(3)}", ("task-submitter",), password=PASSWORD)
WORKER = User(f"worker-{token_hex(3)}", ("task-worker",), password=PASSWORD)
OPERATOR = User(f"operator-{token_hex(3)}", ("operator",), password=PASSWORD)


@pytest.fixture
def center(services, tmp_path):
    with restricted_center(services, [CLIENT, WORKER, OPERATOR]) as restricted:
        fog = Fog(restricted, tmp_path)
        try:
            yield fog
        finally:
            fog.clean_up()


async def test_operator_can_override_and_client_can_cancel(center, monkeypatch):
    name = f"limited-{token_hex(4)}"
    shutil.copy(limited_app.__file__, center.folder)
    worker = center.start(
        *("worker", "limited_app:shop", "-p", "1"),
        services=logged_in(WORKER, center.services),
        via=("env", f"SERVICE={name}"),
    )
    await worker.line(" is up")
    for variable, value in {**logged_in(CLIENT, center.services).environment(), "FOGACTORS_TEST_LIVE": "1"}.items():
        monkeypatch.setenv(variable, value)
    shop = Service(name)
    sync = limited_app.define(shop)

    async def limit(*words: str):
        return await center.run("limit", *words, services=logged_in(OPERATOR, center.services))

    async with shop:
        handles = {tenant: await shop.submit_many([sync.call(tenant)] * 3) for tenant in ("acme", "globex")}

        async def running(tenant: str) -> int:
            return [(await handle.status()).state for handle in handles[tenant]].count("running")

        async def are_running(acme: int, globex: int) -> bool:
            return (await running("acme"), await running("globex")) == (acme, globex)

        await eventually(lambda: are_running(1, 1), "the rule in the code")
        assert (await limit("set", f"{name}/sync", "--key", "acme", "--at-once", "2")).out == Mentions("2 at once")
        await eventually(lambda: are_running(2, 1), "the override")
        assert (await limit("set", f"{name}/sync", "--rate", "100/s")).code == 0

        listed = json.loads((await limit("list", name, "--json")).out)
        assert [(each["at_once"], each["interval_s"], each["fields"]) for each in listed["limits"]] == [
            (1, None, ["tenant"])
        ]
        assert {each["key"] for each in listed["overrides"]} == {None, "acme"}
        table = (await limit("list")).out
        assert table == Mentions(f"{name}/sync", "1 at once", "100/s")
        assert table == Mentions("acme", "2 at once")

        misspelled = await limit("cancel", f"{name}/tenat", "acme", "--yes")
        assert (misspelled.code, misspelled.err) == (2, Mentions(f"{name}/tenant"))
        unconfirmed = await limit("cancel", f"{name}/tenant", "acme")
        assert (unconfirmed.code, unconfirmed.err) == (2, Mentions("--yes"))
        done = await limit("cancel", f"{name}/tenant", "acme", "--yes", "--json")
        assert json.loads(done.out) == {"cancelled": 3}
        assert await running("globex") == 1
        assert await shop.limits.cancel(tenant="globex") == 3
        assert {(await handle.outcome(60)).state for each in handles.values() for handle in each} == {"cancelled"}

        assert [(await limit("remove", f"{name}/sync", "--key", "acme")).code for _ in range(2)] == [0, 2]
        assert [override.rate for override in await shop.limits.list()] == ["100/s"]
