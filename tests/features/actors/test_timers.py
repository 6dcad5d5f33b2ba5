"""Named timers, delayed messages, the order of timers among messages, and the context of a turn."""

import asyncio
from datetime import datetime, timedelta

import pytest

from fogactors import Durable, RetryPolicy, Service
from fogactors.errors import ConfigError, MessageTooLarge, RemoteError
from fogactors.features.actors import host
from fogactors.features.actors.store import ActorStore
from fogactors.store.outage import StoreOutageStarted
from fogactors.telemetry import MessageRetried
from tests.support.polling import eventually

pytestmark = pytest.mark.asyncio


def define_log(service: Service, **options):
    """Define an actor that records its messages. Its `run` method calls one of the functions in the returned list."""
    functions = []

    @service.actor(**options)
    class Log(Durable):
        lines: list[str] = []

        async def add(self, line: str) -> None:
            self.lines.append(line)

        async def read(self) -> list[str]:
            return self.lines

        async def run(self, index: int = 0) -> datetime | None:
            return functions[index](self)

        async def poll(self) -> None:
            if "fixed" not in self.lines:
                raise ConnectionError("no route to host")
            self.lines.append("polled")

    return Log, functions


async def test_method_can_have_several_named_timers(shop):
    Log, functions = define_log(shop)
    functions += [
        lambda log: log.ctx.timer("b").after(20, log.add, "b"),
        lambda log: log.ctx.timer("a").after(10, log.add, "a"),
    ]
    async with shop.testing() as fog:
        for index in (0, 1):
            await Log.ref("k").ask(Log.run, index)
        await fog.run_actors(seconds=30)
        assert await Log.ref("k").ask(Log.read) == ["a", "b"]


async def test_timer_at_an_absolute_time_reports_that_time(shop):
    Log, functions = define_log(shop)
    async with shop.testing() as fog:
        noon = (fog.now() + timedelta(days=2)).replace(microsecond=0)
        functions += [lambda log: log.ctx.timer("t").at(noon, log.add, "noon"), lambda log: log.ctx.timer("t").due]
        await Log.ref("k").ask(Log.run, 0)
        await fog.run_actors(days=2, seconds=-2)
        assert (await Log.ref("k").ask(Log.run, 1), await Log.ref("k").ask(Log.read)) == (noon, [])
        await fog.run_actors(seconds=3)
        assert (await Log.ref("k").ask(Log.run, 1), await Log.ref("k").ask(Log.read)) == (None, ["noon"])


async def test_timers_with_the_same_time_run_in_the_order_in_which_they_were_set(shop):
    Log, functions = define_log(shop)
    async with shop.testing() as fog:
        time = fog.now() + timedelta(seconds=10)
        functions.append(lambda log: any(log.ctx.timer(line).at(time, log.add, line) for line in "abcdefgh") or None)
        await Log.ref("k").ask(Log.run)
        await fog.run_actors(seconds=11)
        assert await Log.ref("k").ask(Log.read) == list("abcdefgh")


async def test_periodic_timer_keeps_its_phase_after_missed_ticks(shop):
    Log, functions = define_log(shop)
    functions += [lambda log: log.every(60, log.add, "tick"), lambda log: log.ctx.timer(log.add).due]
    async with shop.testing() as fog:
        await Log.ref("k").ask(Log.run, 0)
        first = await Log.ref("k").ask(Log.run, 1)
        fog.advance(205)
        await fog.run_actors()
        assert await Log.ref("k").ask(Log.run, 1) - first == timedelta(seconds=180)


async def test_tick_that_overtakes_a_message_runs_only_once(shop):
    Log, functions = define_log(shop)
    functions.append(lambda log: log.every(60, log.add, "tick"))
    async with shop.testing() as fog:
        await Log.ref("k").ask(Log.run)
        fog.clock.advance(61)  # This does not wake the worker, so the message reaches the mailbox before the tick.
        await Log.ref("k").tell(Log.add, "message")
        await fog.run_actors()
        assert await Log.ref("k").ask(Log.read) == ["tick", "message"]


async def test_timer_without_replace_keeps_the_first_time(shop):
    Log, functions = define_log(shop)
    functions += [lambda log, line=line: log.ctx.timer("t", replace=False).after(10, log.add, line) for line in "ab"]
    async with shop.testing() as fog:
        for index in (0, 1):
            await Log.ref("k").ask(Log.run, index)
            await fog.run_actors(seconds=6)
        assert await Log.ref("k").ask(Log.read) == ["a"]


async def test_named_timer_is_cancelled_by_its_name(shop):
    Log, functions = define_log(shop)
    functions += [lambda log, name=name: log.ctx.timer(name).every(10, log.add, name) for name in "ab"]
    functions.append(lambda log: log.ctx.timer("a").cancel())
    async with shop.testing() as fog:
        for index in range(3):
            await Log.ref("k").ask(Log.run, index)
        await fog.run_actors(seconds=25)
        assert await Log.ref("k").ask(Log.read) == ["b", "b"]


@pytest.mark.parametrize(
    ("function", "text"),
    [
        (lambda log: [log.after(5, log.add, line) for line in "ab"], "give each timer a name"),
        (lambda log: log.ctx.timer("t").at(datetime(2030, 1, 1), log.add, "a"), "time zone"),
        (lambda log: log.ctx.timer("t").at(log.ctx.now() + timedelta(days=400), log.add, "a"), "must be 0 to"),
        (lambda log: log.ctx.timer("$t"), "reserved"),
    ],
)
async def test_invalid_timer_fails_the_turn(shop, function, text):
    Log, functions = define_log(shop)
    functions.append(function)
    async with shop.testing():
        with pytest.raises(RemoteError, match=text):
            await Log.ref("k").ask(Log.run)


async def test_delayed_tells_wait_and_keep_their_order(shop):
    Log, _ = define_log(shop)
    lines = [str(number) for number in range(20)]
    async with shop.testing() as fog:
        await asyncio.gather(*(Log.ref("k").options(delay_s=60).tell(Log.add, line) for line in lines))
        await Log.ref("k").tell(Log.add, "now")
        await fog.run_actors(seconds=59)
        assert await Log.ref("k").ask(Log.read) == ["now"]
        await fog.run_actors(seconds=2)
        assert await Log.ref("k").ask(Log.read) == ["now", *lines]


async def test_delayed_tell_that_does_not_fit_becomes_a_dead_letter(shop):
    Log, _ = define_log(shop)
    async with shop.testing() as fog:
        later = Log.ref("k").options(delay_s=60)
        with pytest.raises(MessageTooLarge, match="delayed message"):
            await later.tell(Log.add, "x" * 40_000)
        for _ in range(3):
            await later.tell(Log.add, "x" * 30_000)
        dead_letter = await fog.dead_letters.wait_for(task=Log.add)
    assert dead_letter.error.type == "MessageTooLarge"


async def test_ask_cannot_be_delayed(shop):
    Log, _ = define_log(shop)
    with pytest.raises(ConfigError, match="use tell"):
        await Log.ref("k").options(delay_s=1).ask(Log.read)


async def test_failed_tick_does_not_hold_up_the_mailbox(shop):
    Log, functions = define_log(shop, retry=RetryPolicy(attempts=3, first_s=600, max_s=600, jitter=False))
    functions.append(lambda log: log.every(3600, log.poll))
    async with shop.testing(skip_delays=False) as fog:
        await Log.ref("k").ask(Log.run)
        await fog.run_actors(seconds=3601)
        assert len(fog.recorder.of(MessageRetried)) == 1
        await Log.ref("k").options(timeout=5).ask(Log.add, "fixed")
        await fog.run_actors(seconds=600)
        assert await Log.ref("k").ask(Log.read) == ["fixed", "polled"]
        await fog.run_actors(seconds=3000)  # The retry has not moved the next tick.
        assert await Log.ref("k").ask(Log.read) == ["fixed", "polled", "polled"]


async def test_tick_becomes_a_dead_letter_after_its_last_attempt(shop):
    Log, functions = define_log(shop, retry=2)
    functions.append(lambda log: log.every(3600, log.poll))
    async with shop.testing() as fog:
        await Log.ref("k").ask(Log.run)
        await fog.run_actors(seconds=3700)
        dead_letter = await fog.dead_letters.wait_for(task=Log.poll)
    assert dead_letter.attempts == 3


async def test_each_tick_has_all_its_attempts(shop):
    Log, functions = define_log(shop, retry=2)
    functions.append(lambda log: log.every(3600, log.poll))
    async with shop.testing() as fog:
        await Log.ref("k").ask(Log.run)
        await fog.run_actors(seconds=2 * 3600 + 100)
        assert len(fog.recorder.of(MessageRetried)) == 2 * 2


async def test_context_describes_each_attempt_of_a_message(shop):
    seen = []

    @shop.actor
    class Flaky(Durable):
        async def run(self) -> None:
            seen.append((self.ctx.message_id, self.ctx.attempt, self.ctx.sent, self.ctx.now()))
            assert self.ctx.attempt == 2

    async with shop.testing() as fog:
        fog.advance(86_400)
        before = fog.now() - timedelta(milliseconds=1)
        await Flaky.ref("k").tell(Flaky.run)
        await fog.run_actors()
        (first_id, first, first_sent, _), (second_id, second, second_sent, now) = seen
        assert (first_id, first, first_sent, second) == (second_id, 1, second_sent, 2)
        assert before <= first_sent <= now + timedelta(milliseconds=1) <= fog.now() + timedelta(milliseconds=1)


async def test_injected_failure_uses_up_an_attempt(shop):
    Log, _ = define_log(shop)
    async with shop.testing() as fog:
        fog.fail_next(Log.add, ConnectionError, times=2)
        await Log.ref("k").tell(Log.add, "a")
        assert await Log.ref("k").ask(Log.read) == ["a"]
        assert [each.error.partition(":")[0] for each in fog.recorder.of(MessageRetried)] == ["ConnectionError"] * 2


async def test_idempotency_key_expires_with_its_setting(shop, monkeypatch):
    Log, _ = define_log(shop)
    monkeypatch.setenv("FOGACTORS_STORE__IDEMPOTENCY_TTL_S", "60")
    async with shop.testing() as fog:
        for line, seconds in (("first", 50), ("first", 20), ("new", 0)):
            await Log.ref("k").options(idempotency_key="once").ask(Log.add, line)
            fog.advance(seconds)
        assert await Log.ref("k").ask(Log.read) == ["first", "new"]


async def set_alarm(log_class, functions, seconds: float) -> datetime:
    """Set a timer that adds the line `alarm`, and return its due time."""
    functions.append(lambda log: log.after(seconds, log.add, "alarm") or log.ctx.timer(log.add).due)
    return await log_class.ref("k").ask(log_class.run)


async def start_firing_timers(system, service: Service, log_class) -> None:
    """Run a worker, and wait until it has stopped holding timers after its start."""
    await system.run(service)
    await log_class.ref("first").options(delay_s=0.01).tell(log_class.add, "fired")
    await eventually(lambda: log_class.ref("first").ask(log_class.read), "the first timer")


async def wait_past(system, due: datetime) -> None:
    await system.store.read_clock()
    await eventually(lambda: system.store.clock.now() > due + timedelta(seconds=0.2))


@pytest.mark.slow
@pytest.mark.system
async def test_timer_keeps_its_place_while_no_worker_runs(open_system, shop):
    Log, functions = define_log(shop)
    async with open_system() as system:
        await system.connect(shop)
        async with system.worker(shop):
            due = await set_alarm(Log, functions, 3)
        await Log.ref("k").tell(Log.add, "before")
        await wait_past(system, due)
        await Log.ref("k").tell(Log.add, "after")
        async with system.worker(shop):
            assert await Log.ref("k").ask(Log.read) == ["before", "alarm", "after"]


@pytest.mark.system
async def test_timer_waits_for_messages_in_the_fallback_queue(open_system, shop, monkeypatch):
    Log, functions = define_log(shop)
    step, post_queued, steps = ActorStore.step, ActorStore.post_queued, []

    async def count_step(*args, **kwargs):
        steps.append(await step(*args, **kwargs))
        return steps[-1]

    async def post_late(*args):
        await eventually(lambda: len(steps) >= 2, "a step that could fire the timer")
        await post_queued(*args)

    lines = [str(number) for number in range(40)]
    async with open_system() as system:
        await start_firing_timers(system, shop, Log)
        due = await set_alarm(Log, functions, 4)
        system.cut(system.store_proxy)
        monkeypatch.setattr(ActorStore, "step", count_step)
        monkeypatch.setattr(ActorStore, "post_queued", post_late)
        for line in lines:
            await Log.ref("k").tell(Log.add, line)
        await wait_past(system, due)
        await Log.ref("k").tell(Log.add, "after")
        system.store_proxy.refusing = False
        assert await Log.ref("k").ask(Log.read) == [*lines, "alarm", "after"]


@pytest.mark.system
async def test_timer_stops_waiting_for_an_unreachable_fallback_queue(open_system, shop, monkeypatch):
    monkeypatch.setattr(host, "BACKLOG_S", 1.0)
    Log, functions = define_log(shop)
    async with open_system() as system:
        await start_firing_timers(system, shop, Log)
        await set_alarm(Log, functions, 2)
        system.cut(system.bus_proxy)
        system.cut(system.store_proxy)
        await system.recorder.wait_for(StoreOutageStarted, timeout=30, where=lambda event: event.component == "actors")
        system.store_proxy.refusing = False

        async def has_run() -> bool:
            return b'["alarm"]' in await ActorStore(system.store).record(f"{shop.name}/Log/k")

        await eventually(has_run, "the timer")
        system.bus_proxy.refusing = False
