"""Describe a client that has stopped making progress: its stacks, its connections, and which servers it can reach."""

import asyncio
import socket
import sys
import threading
import time
import traceback
from collections.abc import Iterator
from typing import Any

import anyio
import psutil

PROBE_S = 3.0


async def describe(servers: list[tuple[str, int]]) -> str:
    """Return a report on this process, after resolving each server again and connecting to each of its addresses.

    If a new connection succeeds while the client stalls, the fault is in the client. Otherwise, it is in the network.
    """
    lines = [f"stalled at {time.strftime('%H:%M:%S', time.gmtime())} UTC", *_stacks(), "== connections"]
    for each in psutil.Process().net_connections("tcp"):
        lines.append(f"{':'.join(map(str, each.laddr))} -> {':'.join(map(str, each.raddr))} {each.status}")
    lines.append("== new connections")
    for host, port in servers:
        lines += await anyio.to_thread.run_sync(_probe, host, port)
    return "\n".join(lines)


def _stacks() -> Iterator[str]:
    for task in asyncio.all_tasks():
        yield f"== task {task.get_name()}"
        coroutine: Any = task.get_coro()  # `Task.get_stack` returns only the outermost frame.
        while (frame := getattr(coroutine, "cr_frame", None)) is not None:
            yield f"  {frame.f_code.co_filename}:{frame.f_lineno} in {frame.f_code.co_name}"
            coroutine = coroutine.cr_await
    frames = sys._current_frames()
    for thread in threading.enumerate():
        if thread.ident in frames:
            yield f"== thread {thread.name}\n{''.join(traceback.format_stack(frames[thread.ident])).rstrip()}"


def _probe(host: str, port: int) -> list[str]:
    try:
        addresses = {str(each[4][0]) for each in socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)}
    except OSError as error:
        return [f"{host}: {error!r}"]
    lines: list[str] = []
    for address in sorted(addresses):
        try:
            socket.create_connection((address, port), PROBE_S).close()
            lines.append(f"{host} at {address}:{port}: connected")
        except OSError as error:
            lines.append(f"{host} at {address}:{port}: {error!r}")
    return lines
