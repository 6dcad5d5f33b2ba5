"""Opening a connection: TCP, TLS, AMQP's handshake, and what each refusal means."""

from __future__ import annotations

import re
import ssl
from typing import Any, Final

import anyio
from pamqp import commands
from pamqp.common import FieldTable

from fogactors.bus.amqp.connection import AmqpConnection, describe, start_timeout
from fogactors.bus.amqp.frames import PROTOCOL_HEADER, NotAmqp
from fogactors.bus.hosts import Hosts
from fogactors.errors import AccessRefused, BusError, BusUnavailable

CAPABILITIES: Final[FieldTable] = {
    "authentication_failure_close": True,
    "basic.nack": True,
    "connection.blocked": True,
    "consumer_cancel_notify": True,
    "publisher_confirms": True,
}
"""RabbitMQ's extensions to AMQP that we support. It uses only those that a client names."""


async def connect(hosts: Hosts, index: int, name: str, *, heartbeat_s: int, timeout: float) -> AmqpConnection:
    """Connect to one host and log in.

    Args:
        name: the connection's name on the broker's management page.
        heartbeat_s: heartbeat interval in seconds; 0 turns heartbeats off.
        timeout: seconds for everything together.

    Raises:
        AccessRefused: trying again does not help.
        BusUnavailable: trying again may help.
    """
    host, port = hosts.hosts[index]
    address = f"{host}:{port}"
    connection, late = AmqpConnection(address), "did not answer"
    with anyio.CancelScope() as scope:
        timer = start_timeout(connection.loop.time() + timeout, scope.cancel)
        try:
            await _open_socket(connection, hosts, host, port)
            late = "accepts connections, but is it a broker? It did not speak AMQP"
            await _shake_hands(connection, hosts, name, heartbeat_s)
            return connection
        except BaseException as error:
            reason = connection.close_reason
            connection.abort("the login failed")
            if reason is not None and isinstance(error, BusUnavailable):
                raise _refusal(address, hosts, reason.text, connection.close_code) from None
            raise
        finally:
            timer.cancel()
    raise BusUnavailable(f"{address}: {late} within {round(timeout, 2):g} s")


async def _open_socket(connection: AmqpConnection, hosts: Hosts, host: str, port: int) -> None:
    address = connection.control.purpose
    tls = _tls_context(dict(hosts.options), address) if hosts.scheme == "amqps" else None
    try:
        await connection.loop.create_connection(lambda: connection, host, port, ssl=tls)
    except ssl.SSLCertVerificationError as error:
        raise AccessRefused(f"{address} shows a certificate that is not trusted: {error.verify_message}") from error
    except ssl.SSLError as error:
        text = f"{address} does not speak TLS here ({error.reason}); is it amqp:// or another port?"
        raise AccessRefused(text) from error
    except OSError as error:
        raise BusUnavailable(f"{address}: {describe(error)}") from error


def _tls_context(options: dict[str, str], address: str) -> ssl.SSLContext:
    try:
        context = ssl.create_default_context(cafile=options.get("cafile"), capath=options.get("capath"))
        if certificate := options.get("certfile"):
            context.load_cert_chain(certificate, options.get("keyfile"))
    except OSError as error:  # includes ssl.SSLError
        raise AccessRefused(f"{address}: the TLS files in the broker's URL cannot be used: {error}") from error
    if options.get("no_verify_ssl", "0") != "0":
        context.check_hostname = False
        context.verify_mode = ssl.CERT_NONE
    return context


async def _shake_hands(connection: AmqpConnection, hosts: Hosts, name: str, heartbeat_s: int) -> None:
    control = connection.control
    connection.write(PROTOCOL_HEADER)
    start = await control.wait_reply()
    # A client certificate without a password is a login by itself.
    mechanism = "EXTERNAL" if "certfile" in dict(hosts.options) and not hosts.password else "PLAIN"
    if mechanism not in start.mechanisms.split():
        raise AccessRefused(f"{control.purpose} offers no login by {mechanism}, only by {start.mechanisms}")
    properties: Any = {"product": "fogactors", "connection_name": name, "capabilities": CAPABILITIES}
    response = f"\0{hosts.user}\0{hosts.password}" if mechanism == "PLAIN" else ""
    tune = await control.call(commands.Connection.StartOk(properties, mechanism, response))
    control.send(commands.Connection.TuneOk(tune.channel_max, tune.frame_max, heartbeat_s))
    connection.tune(tune.frame_max, tune.channel_max, heartbeat_s)
    await control.call(commands.Connection.Open(hosts.vhost))
    found = re.match(r"(\d+)\.(\d+)", str(start.server_properties.get("version")))
    connection.version = (int(found[1]), int(found[2])) if found else (0, 0)


def _refusal(address: str, hosts: Hosts, text: str, code: int) -> BusError:
    """Return the error for a connection that was closed during the handshake."""
    match code:
        case 403:
            return AccessRefused(f"{address} refuses user {hosts.user!r}: wrong name or password ({text})")
        case 530 if "limit" not in text:
            return AccessRefused(f"{address} has no virtual host {hosts.vhost!r} for this user: {text}")
        case NotAmqp.code:
            return AccessRefused(
                f"{address} does not speak plain AMQP 0-9-1 ({text}); is it amqps://, or another port?"
            )
        case _:
            return BusUnavailable(f"{address}: {text}")
