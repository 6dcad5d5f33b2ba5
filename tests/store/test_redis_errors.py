"""Translate errors that redis-py does not wrap in its own exception types."""

from __future__ import annotations

import asyncio
from contextlib import AbstractContextManager

import anyio
import pytest
import uvloop

from fogactors.errors import StoreUnavailable
from fogactors.store.redis import _translate_errors


def write_with(guard: AbstractContextManager[None], writer: asyncio.StreamWriter) -> None:
    with guard:
        writer.writelines([b"PING"])


def test_write_on_connection_closed_by_uvloop_raises_unavailable() -> None:
    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.read()
        writer.close()

    async def write() -> None:
        async with await asyncio.start_server(serve, "127.0.0.1", 0) as server:
            host, port = server.sockets[0].getsockname()
            _, writer = await asyncio.open_connection(host, port)
            writer.transport.abort()
            with anyio.fail_after(5):
                await writer.wait_closed()
            with pytest.raises(StoreUnavailable):
                write_with(_translate_errors("record a result"), writer)

    uvloop.run(write())


def test_other_runtime_errors_are_not_translated() -> None:
    with pytest.raises(RuntimeError, match="no such loop"), _translate_errors("record a result"):
        raise RuntimeError("no such loop")
