"""A fake Redis with scripted replies, for states that are slow to reproduce on a real server."""

from __future__ import annotations

import re
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress

import anyio
from anyio.abc import SocketAttribute, SocketStream

_REPLIES = {b"HELLO": b"%1\r\n$5\r\nproto\r\n:3\r\n", b"GET": b"$-1\r\n"}


class Answering:
    """A server that replies to commands by calling `answer`.

    `answer` receives the uppercase command name and returns b"" for success. `asked` counts the logins.
    """

    def __init__(self, answer: Callable[[bytes], bytes]) -> None:
        self.answer = answer
        self.port = 0
        self.asked = 0

    @classmethod
    @asynccontextmanager
    async def open(cls, answer: Callable[[bytes], bytes]) -> AsyncIterator[Answering]:
        redis = cls(answer)
        async with (
            await anyio.create_tcp_listener(local_host="127.0.0.1") as listener,
            anyio.create_task_group() as tasks,
        ):
            redis.port = listener.extra(SocketAttribute.local_port)
            tasks.start_soon(listener.serve, redis._serve)
            yield redis
            tasks.cancel_scope.cancel()

    async def _serve(self, stream: SocketStream) -> None:
        with suppress(anyio.BrokenResourceError):  # The client has disconnected.
            async with stream:
                await self._talk(stream)

    async def _talk(self, stream: SocketStream) -> None:
        async for chunk in stream:
            for command in re.split(rb"^\*\d+\r\n", chunk, flags=re.MULTILINE)[1:]:
                name = command.split(b"\r\n")[1].upper()
                self.asked += name == b"AUTH"
                await stream.send(self.answer(name) or _REPLIES.get(name, b"+OK\r\n"))
