"""The probes that explain why a store URL does not match its port."""

import select
import socket
import struct

from fogactors.store.mismatch import _hello


def test_tls_probe_closes_a_connection_that_was_reset(monkeypatch):
    """An unclosed socket would fail this test with a `ResourceWarning`."""
    create_connection = socket.create_connection

    def connect_and_reset(*arguments):
        client = create_connection(*arguments)
        with server.accept()[0] as peer:
            peer.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        select.select([client], [], [], 30)
        return client

    monkeypatch.setattr(socket, "create_connection", connect_and_reset)
    with socket.create_server(("127.0.0.1", 0)) as server:
        assert _hello(*server.getsockname(), uses_tls=True) is None
