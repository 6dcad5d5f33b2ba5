"""Probes of real processes on real services."""

import json

import pytest

from tests.support.page import free_port
from tests.support.polling import eventually

pytestmark = [pytest.mark.services, pytest.mark.asyncio]


async def probe(fog, question, port):
    done = await fog.start("probe", question, "--json", PROBE__PORT=port).wait()
    return done.code, json.loads(done.out)["facts"]


async def test_role_waiting_for_broker_is_live_but_not_ready(fog):
    port, closed = str(free_port()), free_port()
    role = fog.start(
        "run", "dlq-reaper", PROBE__PORT=port, BUS__URL=f"amqp://a:b@127.0.0.1:{closed}/x", BUS__BOOT_WAIT_S="60"
    )

    async def lives():
        return (await probe(fog, "livez", port))[0] == 0

    await eventually(lives, f"it lives: {role}")
    assert await probe(fog, "readyz", port) == (1, {"loop": "ok", "program": "starting"})
    assert (await role.stop()).code == 0


@pytest.mark.slow
async def test_readiness_check_reports_unavailable_broker_or_store(fog):
    port, lonely = str(free_port()), str(free_port())
    role = fog.start("run", "dlq-reaper", PROBE__PORT=port)
    other = fog.start("run", "dlq-reaper", PROBE__PORT=lonely, STORE__URL=f"redis://127.0.0.1:{free_port()}/0")
    for each in (role, other):
        await each.line("dlq-reaper is up")

    async def ready():
        return (await probe(fog, "readyz", port))[0] == 0

    await eventually(ready, f"it is ready: {role}")
    code, facts = await probe(fog, "readyz", lonely)
    wrong = {name for name, text in facts.items() if text != "ok"}
    assert (code, wrong) == (1, {"redis"}), facts
    assert (await probe(fog, "livez", lonely))[0] == 0
    assert (await role.stop()).code == 0
