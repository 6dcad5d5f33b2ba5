"""Messages that do not match a worker's signature wait for a worker with another version of the code."""

import asyncio
import importlib
import sys
from dataclasses import dataclass, field

import pytest
from msgspec import Raw

from fogactors import Context, Event, EventBus, RPCServer, Service, TaskQueue, chain
from fogactors.core import Events
from fogactors.errors import RemoteError, TaskFailed
from fogactors.tasks.events import MessageDeadLettered, MessageUnknown, TaskFinished, TaskStarted
from fogactors.testing.assembly import fog
from fogactors.testing.kit import eventually
from fogactors.testing.recorder import EventRecorder
from fogactors.util.tracing import causation_id
from tests.support.errors import Mentions, raises
from tests.support.polling import reported

pytestmark = [pytest.mark.virtual_time, pytest.mark.asyncio]

HOUR = 3600.0


async def original(user: int, ctx: Context = Context()) -> int:
    return ctx.attempt


async def added(user: int, language: str = "en", ctx: Context = Context()) -> int:
    return ctx.attempt


async def removed(ctx: Context = Context()) -> int:
    return ctx.attempt


async def retyped(user: str, ctx: Context = Context()) -> int:
    return ctx.attempt


def deploy(shop, version, **options):
    """Replace the worker's version of the task `mail`, as reloading its module would."""
    version.__qualname__ = "mail"
    return shop.task(name="mail", **options)(version)


async def deploy_when_delayed(system, shop, version, **options):
    await eventually(lambda: system.ready("retry.1") == 1, "delayed")
    deploy(shop, version, **options)
    system.advance(1)


@pytest.mark.parametrize("options", [{}, {"rate": "1/d"}], ids=["unlimited", "limited"])
@pytest.mark.parametrize(
    ("worker", "sender", "args"),
    [(original, added, (1, "de")), (original, removed, ()), (original, retyped, ("ann",)), (removed, original, (1,))],
    ids=["added", "removed", "retyped", "rollback"],
)
async def test_waiting_for_compatible_worker_uses_no_attempt_or_permit(worker, sender, args, options):
    shop = Service("shop")
    mail = deploy(shop, sender, **options)
    deploy(shop, worker, **options)
    async with shop.testing(unknown_for_s=HOUR, skip_delays=False) as system:
        handle = await mail.submit(*args)
        await deploy_when_delayed(system, shop, sender, **options)
        assert await handle.result(30) == 1
        assert (await handle.outcome(30)).attempts == len(system.recorder.of(TaskStarted)) == 1


async def test_log_and_status_report_argument_mismatch():
    shop = Service("shop")
    mail, _ = deploy(shop, added), deploy(shop, original)
    async with shop.testing(unknown_for_s=HOUR, skip_delays=False) as system:
        handle = await mail.submit(1, "de")
        await eventually(lambda: system.ready("retry.1") == 1, "delayed")
        assert (await reported(handle.status)).note == Mentions("unknown", "`language`")
        assert str(*system.recorder.of(MessageUnknown)) == Mentions("unknown", "`language`")


async def test_waiting_task_expires_at_its_deadline():
    shop = Service("shop")
    mail, _ = deploy(shop, added), deploy(shop, original)
    async with shop.testing(unknown_for_s=HOUR) as system:
        await (await mail.options(deadline_s=60).submit(1, "de")).outcome(30)
        assert [each.reason for each in system.recorder.of(MessageDeadLettered)] == ["expired"]


async def test_dead_letter_reports_argument_mismatch():
    shop = Service("shop")
    mail, _ = deploy(shop, added), deploy(shop, original)
    async with shop.testing(unknown_for_s=HOUR) as system:
        with raises(TaskFailed, "1 h", "mail", "`language`"):
            await (await mail.submit(1, "de")).result(30)
        assert [each.reason for each in system.recorder.of(MessageDeadLettered)] == ["bad_arguments"]


@pytest.mark.parametrize("options", [{}, {"at_once": 1, "per": "user"}], ids=["unlimited", "limited"])
async def test_malformed_arguments_fail_without_waiting(options):
    shop = Service("shop")
    deploy(shop, original, **options)
    async with shop.testing(unknown_for_s=HOUR, skip_delays=False) as system:
        with pytest.raises(TaskFailed, match="Expected `object`, got `array`"):
            await (await system.submitter.submit_raw("mail", Raw(b"[1]"))).result(30)


@dataclass
class Exits:
    def __post_init__(self):
        sys.exit(3)


async def test_exit_in_a_validator_fails_only_its_task():
    shop = Service("shop")

    @shop.task(name="mail")
    async def mail(user: Exits) -> None: ...

    async with shop.testing() as system:
        with pytest.raises(TaskFailed, match="SystemExit"):
            await (await system.submitter.submit_raw("mail", Raw(b'{"user":{}}'))).result(30)


@dataclass
class Traced:
    cause: str | None = field(default_factory=causation_id)


async def test_default_factory_runs_in_the_context_of_its_task():
    shop = Service("shop")

    @shop.task(name="trace")
    async def trace(given: Traced) -> str | None:
        return given.cause

    async with shop.testing() as system:
        handle = await system.submitter.submit_raw("trace", Raw(b'{"given":{}}'))
        assert await handle.result(30) == handle.id


@pytest.mark.real_time
async def test_argument_error_inside_task_fails_without_waiting():
    shop = Service("shop")
    mail = deploy(shop, original)
    parent = shop.task(name="parent")(lambda: mail.call("ann"))
    async with shop.testing(unknown_for_s=HOUR, skip_delays=False):
        with pytest.raises(TaskFailed, match="Expected `int`"):
            await (await parent.submit()).result(30)


@pytest.mark.real_time
async def test_flow_step_waits_for_a_worker_that_accepts_its_input():
    shop = Service("shop")
    find = shop.task(name="find")(lambda: "ann")
    mail, _ = deploy(shop, retyped), deploy(shop, original)
    async with shop.testing(unknown_for_s=HOUR, skip_delays=False) as system:
        handle = await chain(find.call(), mail).submit()
        await deploy_when_delayed(system, shop, retyped)
        assert await handle.result(30) == 1


async def test_scheduled_run_waits_for_compatible_worker():
    shop = Service("shop")
    mail, _ = deploy(shop, added), deploy(shop, original)
    async with shop.testing(unknown_for_s=HOUR, skip_delays=False) as system:
        await shop.schedules.add("digest", mail.call(1, "de"), minutes=10)
        system.advance(600)
        await system.scheduler.tick()
        await deploy_when_delayed(system, shop, added)
        finished = await system.recorder.wait_for(TaskFinished)
        assert (finished.name, finished.state, finished.attempt) == (mail.name, "succeeded", 1)


@pytest.mark.system
async def test_task_waits_if_the_child_process_imports_newer_code(tmp_path, monkeypatch):
    code = "from fogactors import Service\nshop = Service('shop')\n@shop.task(process=True)\ndef mail({}): ..."
    (tmp_path / "redeployed.py").write_text(code.format("user"))
    monkeypatch.syspath_prepend(tmp_path)
    module = importlib.import_module("redeployed")
    del sys.modules["redeployed"]
    (tmp_path / "redeployed.py").write_text(code.format("user_id"))
    async with module.shop.testing(unknown_for_s=6.0):
        with raises(TaskFailed, 6, "`user`"):
            await (await module.mail.submit(1)).result(60)


async def test_task_from_task_queue_waits_for_compatible_worker():
    async with fog() as system, TaskQueue(system.url, "mails", unknown_for_s=3) as queue:
        queue.handler("mail", data_type=int)(lambda task: task.data)
        await queue.start()
        with raises(TaskFailed, 3, "Expected `int`, got `str`"):
            await (await queue.submit("mail", "ann")).result(30)


def recorded_bus(system):
    events = Events()
    return EventBus(system.url, source="shop", events=events, unknown_for_s=HOUR), EventRecorder(events)


async def test_event_waits_for_a_matching_handler():
    handled = asyncio.Queue[Event[str]]()
    async with fog(skip_delays=False) as system:
        bus, recorder = recorded_bus(system)
        async with bus:
            old = await bus.subscribe("user.joined", handled.put, group="mail", data_type=int)
            await bus.publish("user.joined", "ann")
            await recorder.wait_for(MessageUnknown)
            await old.unsubscribe()
            await bus.subscribe("user.joined", handled.put, group="mail", data_type=str)
            system.advance(1)
            event = await asyncio.wait_for(handled.get(), 30)
    assert (event.data, event.attempt) == ("ann", 1)


@pytest.mark.parametrize(("group", "waits"), [("mail", True), (None, False)])
async def test_incompatible_event_waits_only_if_subscriber_has_group(group, waits):
    async with fog() as system:
        bus, recorder = recorded_bus(system)
        async with bus:
            await bus.subscribe("user.joined", lambda _: None, group=group, data_type=int)
            await bus.publish("user.joined", "ann")
            await recorder.wait_for(MessageDeadLettered, timeout=30)
    (letter,) = recorder.of(MessageDeadLettered)
    assert letter.error == Mentions("WireError", "user.joined")
    assert (letter.error == Mentions("1 h")) is waits
    assert letter.error.endswith("Expected `int`, got `str`")


async def test_backlog_of_incompatible_events_logs_one_warning():
    async with fog(skip_delays=False) as system:
        bus, recorder = recorded_bus(system)
        async with bus:
            await bus.subscribe("user.joined", lambda _: None, group="mail", data_type=int)
            for user in ("ann", "bob", "eve"):
                await bus.publish("user.joined", user)
            await eventually(lambda: system.ready("retry.1") == 3, "delayed")
    assert len(recorder.of(MessageUnknown)) == 1


async def greet(user: int, language: str = "en") -> str:
    return language


async def start_old_greet(server):
    server.register_handler(lambda user: "old", by_name=True)
    await server.start()


async def test_call_is_resent_until_a_worker_accepts_it():
    shop = Service("shop")
    remote = shop.rpc(greet)
    async with shop.testing() as system, RPCServer(system.url, remote.name) as old:
        await start_old_greet(old)
        assert [await remote.call(user, "de") for user in range(4)] == ["de"] * 4


async def test_incompatible_call_raises_mismatch_error():
    shop = Service("shop")
    async with shop.testing() as system, RPCServer(system.url, "shop.greet") as old:
        await start_old_greet(old)
        with raises(RemoteError, "unknown", "`language`"):
            await shop.rpc(greet).options(timeout=3).call(1, "de")


async def test_call_is_not_resent_if_its_handler_raises_bad_request():
    shop, runs = Service("shop"), []

    @shop.rpc
    async def pay() -> None:
        runs.append(1)
        raise type("BadRequest", (Exception,), {})

    async with shop.testing():
        with pytest.raises(RemoteError, match="BadRequest"):
            await pay.call()
    assert runs == [1]
