"""Test that a running program reports a rejected login, backs off, and reconnects once the login is valid again."""

from __future__ import annotations

from urllib.parse import quote

import pytest

from fogactors.core import ActorStarted, Events, RestartFailed, SupervisorPaused
from fogactors.errors import AccessRefused
from fogactors.features.messaging import Session
from fogactors.testing import EventRecorder
from tests.support.errors import Mentions
from tests.support.fog import DEADLINE_S
from tests.support.polling import eventually

pytestmark = [pytest.mark.services, pytest.mark.asyncio]

USER = "turned-away"


@pytest.mark.slow
async def test_reconnect_backs_off_after_password_is_rejected(services):
    def password(value: str) -> None:
        services.api("PUT", f"/users/{USER}", {"password": value, "tags": ""})

    password("right")
    try:
        all_of_it = {"configure": ".*", "write": ".*", "read": ".*"}
        services.api("PUT", f"/permissions/{quote(services.vhost, safe='')}/{USER}", all_of_it)
        events = Events()
        recorder = EventRecorder(events)
        async with Session.open(services.as_user(USER, "right").amqp_url, "program", events=events) as session:
            password("another")

            def closed() -> bool:  # polled, because the broker's connection list lags
                services.api("DELETE", f"/connections/username/{USER}")
                return not session.bus.is_open

            await eventually(closed, "the broker closes the connections")
            await recorder.wait_for(SupervisorPaused, where=lambda event: event.delay_s > 1.5, timeout=DEADLINE_S)
            refused = recorder.of(RestartFailed)[-1].error
            assert isinstance(refused, AccessRefused)
            assert str(refused) == Mentions("turned-away", "password")
            assert "\n" not in str(refused)
            password("right")
            await recorder.wait_for(
                ActorStarted, path="program/link", where=lambda event: event.incarnation > 1, timeout=DEADLINE_S
            )
            assert session.bus.is_open
    finally:
        services.api("DELETE", f"/users/{USER}")
