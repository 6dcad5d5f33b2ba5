"""Comparing a release with the pending work, as `fogactors check --live` does."""

from contextlib import asynccontextmanager
from typing import Any

import anyio
import pytest

from fogactors import Context, Durable, Service, chain
from fogactors.errors import StoreRejected
from fogactors.features.limits.store import LimitStore
from fogactors.ops import pending
from fogactors.ops.queues import Queues, QueueState
from fogactors.ops.stranded import find_stranded
from fogactors.testing import eventually
from tests.support.errors import Mentions

pytestmark = [pytest.mark.asyncio, pytest.mark.virtual_time]


async def original(cents: int, receipt: bytes = b"", note: str = "") -> int:
    return cents


async def with_default(cents: int, receipt: bytes = b"", note: str = "", currency: str = "EUR") -> None: ...


async def with_required(cents: int, currency: str, receipt: bytes = b"", note: str = "") -> None: ...


async def retyped(cents: str) -> None: ...


async def refund(failure: Any) -> None: ...


def release(function=original, name="charge", **options):
    shop = Service("shop")
    return shop, shop.task(name=name, **options)(function)


@pytest.fixture(autouse=True)
def queues(monkeypatch):
    """Provide the states of the broker's queues, which the test kit cannot list."""
    states = []

    async def read_queues(_):
        return Queues(queues=tuple(states))

    monkeypatch.setattr(pending, "read_queues", read_queues)
    return states


@asynccontextmanager
async def running(shop, **options):
    """Run a service, by default without workers, and yield a function that compares a release with its work."""
    async with shop.testing(**{"history": True, "roles": (), "skip_delays": False} | options) as fog:

        async def compare(new):
            await anyio.sleep(1)  # The history is written twice a second.
            return await find_stranded(fog.program.clients, [new])

        yield compare


def counts(report):
    return {(each.name, each.problem): dict(each.counts) for each in report.stranded}


async def test_removed_task_is_reported_wherever_it_waits():
    shop, charge = release()
    async with running(shop) as compare:
        await shop.submit_many([charge.call(1), charge.call(2), charge.options(delay_s=600).call(3)])
        await chain(charge.call(1), charge.partial()).submit()
        await shop.schedules.add("daily", charge.call(1), days=1)
        report = await compare(release(name="bill")[0])
        places = {"queued": 2, "delayed": 1, "in a flow": 2, "in a schedule": 1}
        assert counts(report) == {("charge", "unknown_task"): places}
        assert report.stranded[0].fix == Mentions("aliases=['charge']")
        assert counts(await compare(release(name="bill", aliases=["charge"])[0])) == {}


async def test_suspended_task_is_checked():
    async def wait(ctx: Context = Context()) -> None:
        await ctx.wait_for("go", timeout=3600)

    shop, charge = release(wait)
    async with running(shop, roles=("tier-executor",)) as compare:
        await charge.submit()
        report = await compare(release(name="bill")[0])
        assert counts(report) == {("charge", "unknown_task"): {"suspended": 1}}


@pytest.mark.parametrize("method", ["on_error", "on_finish"])
async def test_handler_of_a_flow_is_checked(method):
    shop, charge = release()
    handler = shop.task(name="refund")(refund)
    async with running(shop) as compare:
        await getattr(chain(charge.call(1)), method)(handler).submit()
        assert counts(await compare(shop)) == {}
        assert counts(await compare(release()[0])) == {("refund", "unknown_task"): {"in a flow": 1}}


async def test_task_in_a_fair_queue_is_counted_once():
    shop, charge = release(rate="1/d")
    async with shop.testing(history=True, skip_delays=False) as fog:
        await (await charge.submit(1)).result(30)
        waiting = await charge.submit(2)
        await eventually(lambda: LimitStore(fog.program.clients.store).entry(waiting.id), "the fair queue")
        await anyio.sleep(1)
        report = await find_stranded(fog.program.clients, [release(retyped)[0]])
        assert counts(report) == {("charge", "bad_arguments"): {"waiting for a limit": 1}}


@pytest.mark.parametrize(("function", "is_accepted"), [(with_default, True), (with_required, False), (retyped, False)])
async def test_arguments_are_decoded_with_the_new_signature(function, is_accepted):
    shop, charge = release()
    async with running(shop) as compare:
        await charge.submit(1)
        report = await compare(release(function)[0])
        assert (report.read, not report.stranded, report.unread) == (1, is_accepted, [])


@pytest.mark.parametrize("arguments", [{"receipt": b"\x00"}, {"note": "x" * 5000}], ids=["binary", "truncated"])
async def test_values_that_the_history_lacks_are_only_a_warning(arguments):
    shop, charge = release()
    async with running(shop) as compare:
        await charge.submit(1, **arguments)
        report = await compare(shop)
        assert (report.stranded, report.unread) == ([], [Mentions("1 calls")])


async def test_hidden_secret_is_not_a_mismatch():
    async def log_in(password: int) -> None: ...

    shop, task = release(log_in)
    async with running(shop) as compare:
        await task.submit(123456)
        report = await compare(shop)
        assert (report.stranded, report.unread) == ([], [Mentions("1 calls")])


async def test_parameter_names_of_a_later_flow_member_are_checked():
    shop, charge = release()
    first = shop.task(name="first")(original)
    new, _ = release(with_required)
    new.task(name="first")(original)
    async with running(shop) as compare:
        await chain(first.call(1), charge.partial()).submit()
        assert [each.reason for each in (await compare(new)).stranded] == [Mentions("currency")]


async def test_cancelled_work_and_other_services_are_ignored():
    shop, charge = release()
    async with running(shop) as compare:
        await (await charge.submit(1)).cancel()
        await (await chain(charge.call(1)).submit()).cancel()
        assert (await compare(Service("shop"))).read == 0
        await charge.submit(1)
        assert (await compare(Service("mail"))).read == 0


async def test_queued_tasks_outside_the_history_are_counted(queues):
    shop, charge = release()
    async with running(shop) as compare:
        await charge.submit(1)
        queues.append(QueueState(name="work.shop", ready=8, consumers=0))
        assert (await compare(shop)).unread == [Mentions("7 queued", "[history]")]


async def test_denied_access_fails_the_check(monkeypatch):
    async def denied(*_):
        raise StoreRejected("NOPERM user 'client' may not run XRANGE")

    monkeypatch.setattr(pending.UnfinishedTasks, "read", denied)
    shop, _ = release()
    async with running(shop) as compare:
        with pytest.raises(StoreRejected):
            await compare(shop)


async def test_slow_source_is_reported_and_the_others_are_read(monkeypatch):
    async def never(_):
        yield await anyio.sleep_forever()

    monkeypatch.setattr(pending.PendingWork, "in_flows", never)
    shop, charge = release()
    async with running(shop) as compare:
        await charge.submit(1)
        report = await compare(shop)
        assert (report.read, report.unread) == (1, [Mentions("flows", "10 s")])


async def test_actor_messages_and_timers_are_checked():
    shop, _ = release()
    new, _ = release()

    @shop.actor
    class Cart(Durable):
        async def add(self, item: int) -> None:
            self.after(600, self.expire)

        async def expire(self) -> None: ...

    @new.actor(name="Cart")
    class NewCart(Durable):
        async def add(self, item: str) -> None: ...

    async with shop.testing(skip_delays=False) as fog:
        await Cart.ref("ada").ask(Cart.add, 1)
        await Cart.ref("bob").options(delay_s=600).tell(Cart.add, 1)
        await fog.run_actors()
        assert counts(await find_stranded(fog.program.clients, [shop])) == {}
        assert counts(await find_stranded(fog.program.clients, [new])) == {
            ("Cart.expire", "unknown_method"): {"in a timer": 1},
            ("Cart.add", "bad_arguments"): {"in a timer": 1},
        }
        report = await find_stranded(fog.program.clients, [release()[0]])
        assert {each.problem for each in report.stranded} == {"unknown_actor"}
