"""Remote calls without `await`.

server = RPCServer("amqp://kitty:changeme@localhost:5672/", "math.rpc")
server.connect()
server.register_handler(lambda request: {"result": request["a"] + request["b"]})
server.start()

with RPCClient("amqp://kitty:changeme@localhost:5672/") as client:
    result = client.call("math.rpc", {"a": 5, "b": 3}, timeout=30)
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractAsyncContextManager
from copy import copy
from dataclasses import dataclass
from typing import Any, TypeVar, overload

from fogactors.blocking.events import check_plain
from fogactors.blocking.facade import Facade, options_of
from fogactors.blocking.program import broker_url, program_name
from fogactors.bus.base import CONNECT_TIMEOUT_S
from fogactors.messaging.rpc_client import RPCClient as AsyncRPCClient
from fogactors.messaging.rpc_server import RPCServer as AsyncRPCServer
from fogactors.messaging.rpc_server import RPCServerOptions
from fogactors.messaging.session import Session
from fogactors.wire.topology import RPC

F = TypeVar("F", bound=Callable[..., Any])
T = TypeVar("T")


@dataclass(eq=False, repr=False)
class RPCServer(Facade[Session], RPCServerOptions):
    """A service: one function that other programs can call. `connect()`, `register_handler(fn)`, `start()`.

    Args:
        url: as for `EventBus`.
        service: the name that callers use, such as `math.rpc`.

    Raises:
        ConfigError: an option is invalid.
    """

    url: str | None = None
    service: str = ""

    def __post_init__(self) -> None:
        super().__init__()
        self._server = AsyncRPCServer(broker_url(self.url), self.service, **options_of(RPCServerOptions, self))

    def __repr__(self) -> str:
        return f"RPCServer of {self.service}"

    def _create(self) -> AbstractAsyncContextManager[Session]:
        return Session.open(broker_url(self.url), self.name or self.service, timeout=self.connect_timeout_s)

    def register_handler(self, fn: F) -> F:
        """Let a plain function answer, in threads; docs/messaging.md says which types it can have.

        Raises:
            ConfigError: the function cannot be a service, or the service has a handler.
        """
        check_plain(fn)
        return self._server.register_handler(fn)

    handler = register_handler
    """The same as a decorator: `@server.handler`."""

    def start(self) -> None:
        """Serve, and block until Ctrl-C, SIGTERM, `stop()` or `disconnect()`.

        Then waiting requests go back, running ones may finish within `drain_s`, and it returns.

        Raises:
            ConfigError: there is no handler.
            TopologyMismatch: the exchange does not exist.
            BusUnavailable, AccessRefused: as `connect`.
        """
        server = copy(self._server)  # The copy shares the thread limit, because a thread may outlive a connection.

        async def start(session: Session) -> None:
            server.broker = session
            await server.__aenter__()
            await server.start()

        self._serve("start", start, lambda _: server.__aexit__(None, None, None))


class RPCClient(Facade[AsyncRPCClient]):
    """Calls services: `with RPCClient(url) as client`. Threads may share it, and do not wait for each other.

    Args:
        url: as for `EventBus`.
        name: the name of the connection; by default the program's.
        exchange: where the servers get their requests.
        connect_timeout_s: seconds to wait for the broker.
    """

    def __init__(
        self,
        url: str | None = None,
        *,
        name: str = "",
        exchange: str = RPC,
        connect_timeout_s: float = CONNECT_TIMEOUT_S,
    ) -> None:
        super().__init__()
        self.url = url
        name = name or program_name()
        self._client = AsyncRPCClient(
            broker_url(url), name=name, exchange=exchange, connect_timeout_s=connect_timeout_s
        )

    def __repr__(self) -> str:
        return f"RPCClient {self._client.name}"

    def _create(self) -> AsyncRPCClient:
        return copy(self._client)

    @overload
    def call(self, service: str, request: Any, timeout: float = 30.0) -> Any: ...
    @overload
    def call(self, service: str, request: Any, timeout: float = 30.0, *, returns: type[T]) -> T: ...
    def call(self, service: str, request: Any, timeout: float = 30.0, *, returns: Any = None) -> Any:
        """Call a service and return its answer, as `fogactors.RPCClient.call`.

        Args:
            service: its name.
            request: anything with a JSON form.
            timeout: seconds in all, the wait for a connection included.
            returns: the type of the answer, which is checked.
        """
        return self.ask(lambda client: client.call(service, request, timeout=timeout, returns=returns))
