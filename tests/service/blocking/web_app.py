"""The WSGI application and the service for test_web_servers.py."""

import asyncio
import json
import os
from contextlib import contextmanager
from pathlib import Path

from fogactors import Middleware, Service, add_middleware
from fogactors.contrib.compat import blocking
from fogactors.errors import UsageError

shop = Service("shop")


@shop.task
def double(n: int) -> int:
    return 2 * n


@shop.task
async def wait_for_release() -> None:
    Path("waiting").touch()  # noqa: ASYNC240
    while not Path("released").exists():  # noqa: ASYNC110, ASYNC240
        await asyncio.sleep(0.01)


@shop.rpc
async def negate(n: int) -> int:
    return -n


class Stamp(Middleware):
    """A submit hook, which the background loop hands back to the request's thread or greenlet."""

    @contextmanager
    def submit(self, outgoing):
        outgoing.headers["pid"] = str(os.getpid())
        yield


def create():
    """Use every blocking client, and return an application that continues to use them."""
    add_middleware(Stamp())
    url, store = os.environ["FOGACTORS_BUS__URL"], os.environ["FOGACTORS_STORE__URL"]
    bus, client, queue = blocking.EventBus(url), blocking.RPCClient(url), blocking.TaskQueue(url, "jobs", store=store)
    first, pending = shop.blocking.submit(double, 21), queue.submit("never")
    updates = pending.progress()
    next(updates)

    def use_all():
        task = shop.blocking.submit(double, 2)
        assert (task.result(timeout=20), first.result(timeout=20)) == (4, 42)
        assert shop.blocking.call(negate, 1) == client.call("shop.negate", {"n": 1}) == -1
        return {"pid": os.getpid(), "ids": [task, queue.submit("never"), bus.publish("shop.page.viewed").event_id]}

    def follow():
        pending.cancel()
        return [status.state for status in updates][-1]

    def subscribe():
        try:
            bus.subscribe("never", print, group=None).unsubscribe()
        except UsageError as error:
            return str(error)
        return "subscribed"

    use_all()
    subscribed_at_load = subscribe()
    pages = {
        "/": use_all,
        "/follow": follow,
        "/subscribe": lambda: [subscribed_at_load, subscribe()],
        "/wait": lambda: shop.blocking.submit(wait_for_release).result(timeout=60),
        "/release": Path("released").touch,
    }

    def application(environ, respond):
        body = json.dumps(pages[environ["PATH_INFO"]]()).encode()
        respond("200 OK", [("Content-Length", str(len(body)))])
        return [body]

    return application
