"""Open a connection (TCP, TLS and the AMQP handshake), and report any failure as a `BusError`."""

import base64
import re
import ssl
from collections.abc import Awaitable, Callable
from typing import Any, Final

import anyio
from pamqp import commands
from pamqp.common import FieldTable

from fogactors.bus.amqp.connection import AmqpConnection, describe, start_timeout
from fogactors.bus.amqp.frames import PROTOCOL_HEADER, FrameError
from fogactors.bus.hosts import Hosts
from fogactors.errors import AccessRefused, BrokerUnsupported, BusError, BusUnavailable
from fogactors.util.clock import loop_time

CLIENT: Final[FieldTable] = {"product": "fogactors", "up_protocol": 3}
"""The client properties sent at login. `fogactors up` rejects clients with a different `up_protocol`."""
CAPABILITIES: Final[FieldTable] = {
    "authentication_failure_close": True,
    "basic.nack": True,
    "connection.blocked": True,
    "consumer_cancel_notify": True,
    "publisher_confirms": True,
}
"""The RabbitMQ protocol extensions that this client supports. The broker enables only those that a client lists."""
HOST_TIMEOUT_S: Final = 2.0
"""The per-host connection timeout in seconds. This limit does not apply to the last host that is tried."""
OLDEST: Final = (4, 0)
"""The oldest supported RabbitMQ version. Earlier versions reject `delivery-limit: -1`, which the policies use."""

_NO_CHECK_TIME: Final = 0x200000
"""OpenSSL's `X509_V_FLAG_NO_CHECK_TIME`, which the `ssl` module does not define."""


async def connect_any[T](
    hosts: Hosts, order: list[int], deadline: float, attempt: Callable[[int, float], Awaitable[T]]
) -> T:
    """Call `attempt(index, timeout)` for each host in `order` until one call succeeds, and return that call's result.

    Raises:
        AccessRefused: Every host rejected the login.
        BusUnavailable: No host accepted the connection before `deadline`, in event loop time.
    """
    failures: list[BusUnavailable | AccessRefused] = []
    for tried, index in enumerate(order):
        hosts_left = len(order) - tried
        timeout_s = deadline - loop_time()
        if hosts_left > 1:
            timeout_s = min(HOST_TIMEOUT_S, timeout_s / hosts_left)
        try:
            return await attempt(index, timeout_s)
        except (BusUnavailable, AccessRefused) as error:
            failures.append(error)

    if len(failures) == 1:
        raise failures[0]
    text = f"cannot connect to any broker in {hosts}: {'; '.join(map(str, failures))}"
    if all(isinstance(error, BrokerUnsupported) for error in failures):
        raise BrokerUnsupported(text)
    if all(isinstance(error, AccessRefused) for error in failures):
        raise AccessRefused(text)
    raise BusUnavailable(text)


async def connect(hosts: Hosts, index: int, name: str, *, heartbeat_s: int, timeout: float) -> AmqpConnection:
    """Connect to one host and log in.

    Args:
        name: The connection name on the broker's management page.
        heartbeat_s: The heartbeat interval in seconds, or 0 to disable heartbeats.
        timeout: The total time in seconds to connect and log in.

    Raises:
        AccessRefused: The failure is permanent, so retrying will not help.
        BusUnavailable: The failure may be temporary.
    """
    address = hosts.address(index)
    connection = AmqpConnection(address)
    timeout_reason = "did not respond"
    if proxy := hosts.proxy_for(index):
        timeout_reason += f" through the proxy {proxy}"
    with anyio.CancelScope() as scope:
        timer = start_timeout(connection.loop.time() + timeout, scope.cancel)
        try:
            await _open_socket(connection, hosts, index)
            timeout_reason = "may not be a broker: it accepted the connection but did not complete the AMQP handshake"
            await _handshake(connection, hosts, name, heartbeat_s)
            return connection
        except BaseException as error:
            reason = connection.close_reason
            connection.abort("the login failed")
            if reason is not None and isinstance(error, BusUnavailable):
                raise login_error(address, hosts, reason.text, connection.close_code) from None
            raise
        finally:
            timer.cancel()
    raise BusUnavailable(f"{address}: {timeout_reason} within {round(timeout, 2):g} s")


async def _open_socket(connection: AmqpConnection, hosts: Hosts, index: int) -> None:
    host, port = hosts.hosts[index]
    address = connection.control.purpose
    tls = tls_context(hosts, address)
    options: dict[str, Any] = {"host": host, "port": port}
    if proxy := hosts.proxy_for(index):
        options = {"sock": await proxy.connect(host, port)}
    if tls:
        options["server_hostname"] = dict(hosts.options).get("server_name") or host
    try:
        await connection.loop.create_connection(lambda: connection, ssl=tls, **options)
    except OSError as error:
        raise socket_error(address, error) from error


def socket_error(address: str, error: OSError) -> BusError:
    """Return the error for a failed TCP connection or TLS handshake."""
    if isinstance(error, ssl.SSLCertVerificationError):
        return AccessRefused(f"{address} presented an untrusted certificate: {error.verify_message}")
    if isinstance(error, ssl.SSLError):
        return AccessRefused(f"{address} failed the TLS handshake ({error.reason}); check the port, or use amqp://")
    return BusUnavailable(f"{address}: {describe(error)}")


def login_mechanism(hosts: Hosts) -> str:
    """Return the SASL mechanism. Without a password, the client certificate identifies the user."""
    if "certfile" in dict(hosts.options) and not hosts.password:
        return "EXTERNAL"
    return "PLAIN"


def tls_context(hosts: Hosts, address: str) -> ssl.SSLContext | None:
    """Return the TLS context for an `amqps://` URL. Raises `AccessRefused` if the TLS files cannot be loaded."""
    if hosts.scheme != "amqps":
        return None
    options = dict(hosts.options)
    try:
        cadata = base64.urlsafe_b64decode(options.get("cadata", "")) or None
        context = ssl.create_default_context(cafile=options.get("cafile"), capath=options.get("capath"), cadata=cadata)
        if certificate := options.get("certfile"):
            context.load_cert_chain(certificate, options.get("keyfile"))
    except (OSError, ValueError) as error:  # This also catches `ssl.SSLError`.
        raise AccessRefused(f"{address}: cannot load the TLS files specified in the broker URL: {error}") from error
    if "no_check_time" in options:
        context.verify_flags |= _NO_CHECK_TIME
    if options.get("no_verify_ssl", "0") != "0":
        context.check_hostname = False
        context.verify_mode = ssl.CERT_NONE
    return context


async def _handshake(connection: AmqpConnection, hosts: Hosts, name: str, heartbeat_s: int) -> None:
    control = connection.control
    connection.write(PROTOCOL_HEADER)
    sent_at = connection.loop.time()
    start = await control.wait_reply(control.expect_reply())
    connection.round_trip.record(sent_at, connection.loop.time())
    version = str(start.server_properties.get("version"))
    connection.version = parse_version(version)
    connection.is_rabbitmq = start.server_properties.get("product") == "RabbitMQ"
    if connection.is_rabbitmq:
        require_supported(control.purpose, version)

    mechanism = login_mechanism(hosts)
    if mechanism not in start.mechanisms.split():
        raise AccessRefused(f"{control.purpose} does not support {mechanism} login; it supports {start.mechanisms}")
    properties: Any = CLIENT | {"connection_name": name, "capabilities": CAPABILITIES}
    response = f"\0{hosts.user}\0{hosts.password}" if mechanism == "PLAIN" else ""
    sent_at = connection.loop.time()
    tune = await control.call(commands.Connection.StartOk(properties, mechanism, response))
    connection.round_trip.record(sent_at, connection.loop.time())

    control.send(commands.Connection.TuneOk(tune.channel_max, tune.frame_max, heartbeat_s))
    connection.tune(tune.frame_max, tune.channel_max, heartbeat_s)
    await control.call(commands.Connection.Open(hosts.vhost))


def parse_version(text: str) -> tuple[int, int]:
    """Return the major and minor version, or `(0, 0)` if the text is not a version."""
    match = re.match(r"(\d+)\.(\d+)", text)
    if match is None:
        return 0, 0
    return int(match[1]), int(match[2])


def require_supported(address: str, version: str) -> None:
    """Raise `BrokerUnsupported` if this RabbitMQ version is known to be too old."""
    if (0, 0) < parse_version(version) < OLDEST:
        raise BrokerUnsupported(
            f"the broker at {address} runs RabbitMQ {version}, which is too old; "
            f"upgrade to RabbitMQ {OLDEST[0]}.{OLDEST[1]} or later"
        )


def login_error(address: str, hosts: Hosts, text: str, code: int) -> BusError:
    """Return the error for a connection that was closed during the handshake."""
    match code:
        case 403:
            return AccessRefused(f"{address} rejected the login of {hosts.user!r}: wrong user or password ({text})")
        case 530 if "limit" not in text:
            return AccessRefused(f"{address} has no virtual host {hosts.vhost!r} for this user: {text}")
        case FrameError.code:
            return AccessRefused(
                f"{address} did not respond with unencrypted AMQP 0-9-1 ({text}); check the port, or use amqps://"
            )
        case _:
            return BusUnavailable(f"{address}: {text}")
