"""What becomes a line, and how often."""

import io
import json
import logging
from contextlib import contextmanager
from datetime import UTC, datetime

import pytest

from fogactors import EventBus, RPCClient, RPCServer
from fogactors.core import ActorExited, ActorStarted, Events, Exit, RestartFailed, SupervisorPaused
from fogactors.errors import AccessRefused, BusUnavailable
from fogactors.messaging.log_events import EventDeadLettered, log_event
from fogactors.observe.log import Log
from fogactors.roles.heartbeat import LoopBlocked
from fogactors.tasks.events import TaskFinished
from fogactors.tasks.logs import add_ids
from fogactors.tasks.tracing import correlated
from fogactors.testing import eventually


def lines(stream: io.StringIO) -> list[dict]:
    return [json.loads(line) for line in stream.getvalue().splitlines()]


@pytest.fixture
def stream():
    return io.StringIO()


def test_an_outage_is_a_line_a_minute_and_one_that_says_how_long_it_was(stream):
    log, link = Log("warning", "json", stream=stream), "a/link"
    log.write(ActorExited(path=link, at=0.0, incarnation=1, exit=Exit("failed", BusUnavailable("reset"))))
    for second in range(1, 101):
        log.write(RestartFailed(path=link, at=float(second), incarnation=1, error=BusUnavailable("refused")))
        log.write(SupervisorPaused(path="a", at=float(second), child="link", delay_s=0.25, pauses=second))
    log.write(RestartFailed(path=link, at=101.0, incarnation=1, error=AccessRefused("wrong password")))
    log.write(ActorStarted(path=link, at=130.0, incarnation=2, duration_s=0.1))
    log.write(ActorStarted(path="a/other", at=130.0, incarnation=2, duration_s=0.1))
    assert [(line["event"], line.get("away_s")) for line in lines(stream)] == [
        ("ActorExited", None),
        ("RestartFailed", 1.0),
        ("SupervisorPaused", None),
        ("RestartFailed", 61.0),
        ("RestartFailed", 101.0),
        ("ActorStarted", 130.0),
    ]


def test_an_alarm_is_written_at_once_and_not_again_when_the_loop_hears_of_it(stream):
    log, events = Log("info", "json", stream=stream), Events()
    log.attach(events)
    alarms = [LoopBlocked(at=datetime.now(UTC), node="here", blocked_s=30.0, what="task a", where="") for _ in range(2)]
    log.write_urgent(alarms[0])
    assert [line["level"] for line in lines(stream)] == ["error"]
    events.emit(alarms[0])
    assert len(lines(stream)) == 1
    events.emit(alarms[1])
    assert len(lines(stream)) == 2


def test_a_value_from_outside_forges_neither_another_value_nor_a_line(stream):
    blocked = LoopBlocked(at=datetime.now(UTC), node="here", blocked_s=30.0, what='a" level="info', where="b\x1b[2J\r")
    Log("info", "text", stream=stream).write(blocked)
    [line] = stream.getvalue().split("\n")[:-1]
    assert line.endswith(r"""what="a\" level=\"info" where=b\x1b[2J\r""")


def test_an_error_of_the_users_own_has_its_traceback(stream):
    def buggy() -> None:
        raise KeyError("price")

    for form in ("json", "text"):
        try:
            buggy()
        except KeyError as error:
            Log("warning", form, stream=stream).write(
                ActorExited(path="shop/till", at=0.0, incarnation=1, exit=Exit("failed", error))
            )
    first, *rest = stream.getvalue().splitlines()
    assert "in buggy" in json.loads(first)["traceback"]
    assert rest[0].endswith("""error="KeyError: 'price'\"""")
    assert rest[-1] == "KeyError: 'price'"


@contextmanager
def unconfigured():
    """Give the body the root logger of a program that has not configured logging."""
    root = logging.getLogger()
    handlers, level = root.handlers[:], root.level
    root.handlers.clear()  # pytest's own
    try:
        yield root
    finally:
        root.handlers[:] = handlers
        root.setLevel(level)


def test_what_user_code_logs_is_a_line_with_the_ids_of_its_task(stream):
    with unconfigured():
        Log("info", "json", role="worker", stream=stream).show_logs()
        logging.getLogger("shop").debug("hidden")
        logging.getLogger("shop").info("open")
        with correlated("c-1", "m-1"):
            logging.getLogger("shop").warning("%d left\nof 3", 2, extra={"price": 1.5, "level": "forged"})
    first, second = lines(stream)
    del first["ts"], second["ts"]
    assert first == {"level": "info", "event": "LogRecord", "logger": "shop", "message": "open", "role": "worker"}
    ids = {"message_id": "m-1", "correlation_id": "c-1"}
    assert second == first | ids | {"level": "warning", "message": "2 left\nof 3", "price": 1.5}


def test_the_traceback_of_a_failed_event_handler_stands_on_lines_of_its_own(stream):
    with unconfigured():
        Log("info", "text", stream=stream).show_logs()
        fields = {"at": datetime.now(UTC), "queue": "q", "event_id": "e-1", "event_type": "a.b"}
        trace = "Traceback (most recent call last):\nKeyError: 'x'\n"
        log_event(EventDeadLettered(**fields, reason="failed", error="KeyError: 'x'", kept=True, traceback=trace))
    first, *rest = stream.getvalue().splitlines()
    assert "KeyError" in first
    assert rest == ["Traceback (most recent call last):", "KeyError: 'x'"]


def test_what_user_code_logs_as_text_forges_no_line_and_has_its_traceback(stream):
    with unconfigured():
        Log("info", "text", stream=stream).show_logs()
        try:
            raise KeyError("price")
        except KeyError:
            logging.getLogger("shop").exception('a\n12:00 error "b" \udc80')
    first, *trace = stream.getvalue().splitlines()
    assert first[13:] == r'error   shop "a 12:00 error \"b\" \udc80"'
    assert (trace[0], trace[-1]) == ("Traceback (most recent call last):", "KeyError: 'price'")


def test_a_program_that_has_configured_logging_keeps_it(stream):
    with unconfigured() as root:
        own = logging.NullHandler()
        root.addHandler(own)
        Log("debug", "json", stream=stream).show_logs()
        logging.getLogger("shop").error("x")
        assert (root.handlers, stream.getvalue()) == ([own], "")


@pytest.fixture
def ids(caplog):
    """Captured records have the ids."""
    with caplog.filtering(add_ids):
        yield


@pytest.mark.asyncio
async def test_handlers_of_events_and_calls_log_with_the_ids_of_their_message(caplog, ids):
    caplog.set_level("INFO", "shop")
    log = logging.getLogger("shop")

    def told() -> dict[str, tuple[str, str]]:
        return {each.message: (each.message_id, each.correlation_id) for each in caplog.records if each.name == "shop"}

    async with (
        EventBus("memory://", source="test") as bus,
        RPCServer("memory://", "till") as server,
        RPCClient("memory://") as client,
    ):

        @server.handler
        def charge(cents: int) -> None:
            log.info("charge")

        async def in_loop(event) -> None:
            log.info("in loop")

        def in_thread(event) -> None:
            log.info("in thread")

        await server.start()
        await bus.subscribe("shop.order.paid", in_loop)
        await bus.subscribe("shop.order.paid", in_thread)
        event = await bus.publish("shop.order.paid", {}, correlation_id="c-1")
        with correlated("c-2"):
            await client.call("till", 5, timeout=10)
        await eventually(lambda: len(told()) == 3, "all are called")
    assert told()["in loop"] == told()["in thread"] == (event.event_id, "c-1")
    assert told()["charge"][1] == "c-2"
    log.info("outside")
    assert told()["outside"] == ("", "")


def test_a_program_without_a_worker_hears_of_its_tasks_by_the_level_of_its_logger(caplog):
    facts = {"at": datetime.now(UTC), "worker": "n/light", "queue_tier": "light", "priority": "normal", "attempt": 1}
    ended = TaskFinished(**facts, task_id="s-1", name="charge", state="succeeded", run_s=0.25)
    log_event(ended)
    assert caplog.messages == []
    caplog.set_level("DEBUG", "fogactors.tasks")
    log_event(ended)
    assert caplog.messages == ["charge s-1: succeeded after 0.25 s"]
