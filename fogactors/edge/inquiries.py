"""Run the commands that an operator has sent with `--site`, and send their output to the center.

Each command runs in a new process, exactly as if the operator had typed it at the site.
"""

import asyncio
import codecs
import os
import subprocess
import sys
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final, Literal

import anyio
from anyio.abc import ByteReceiveStream

from fogactors.core.loops import every
from fogactors.edge.protocol import Inquiry, InquiryReply
from fogactors.edge.uplink import Uplink
from fogactors.errors import FogError
from fogactors.runtime.config.settings import URL_VARIABLE
from fogactors.wire.messages import CommandOutput

COMMANDS: Final = (
    ("status",),
    ("task", "list"),
    ("task", "status"),
    ("task", "logs"),
    ("task", "stack"),
    ("task", "signal"),
    ("dlq", "list"),
    ("dlq", "show"),
    ("dlq", "replay"),
    ("dlq", "purge"),
)
"""The commands that operators may run at a site. None of them has an option that imports code or writes a file."""
MAX_RUNNING: Final = 4
PART_BYTES: Final = 16_384
KEEPALIVE_S: Final = 5.0
"""The keepalive interval of a running command, in seconds. The command stops if the operator is no longer waiting."""
EXIT_REJECTED: Final = 2
EXIT_KILLED: Final = 137


class InquiryRunner:
    """The runner of a site's inquiries."""

    def __init__(self, uplink: Uplink) -> None:
        self._uplink = uplink
        self._received: asyncio.Queue[Inquiry] = asyncio.Queue()
        self._running = 0

    def receive(self, inquiry: Inquiry) -> None:
        self._received.put_nowait(inquiry)

    async def run(self, url: str, config: Path | None) -> None:
        """Run inquiries until cancelled. See `SiteManagement.run` for the arguments."""
        # The option -P prevents the application's files in the working directory from replacing any module.
        program = [sys.executable, "-P", "-m", "fogactors"]
        if config is not None:
            program += ["--config", str(config)]
        environment = {**os.environ, URL_VARIABLE: url, "PYTHONUNBUFFERED": "1"}
        async with anyio.create_task_group() as tasks:
            while True:
                inquiry = await self._received.get()
                tasks.start_soon(self._handle, inquiry, program, environment)

    async def _handle(self, inquiry: Inquiry, program: Sequence[str], environment: dict[str, str]) -> None:
        self._running += 1
        try:
            if not any(inquiry.arguments[: len(command)] == command for command in COMMANDS):
                last = _rejection("the site does not run this command")
            elif self._running > MAX_RUNNING:
                last = _rejection(f"the site is already running {MAX_RUNNING} commands")
            else:
                last = await self._run_process(inquiry, program, environment)
        except* FogError:  # The operator has disconnected, or the uplink is down.
            last = None
        except* (OSError, ValueError) as errors:
            last = _rejection(f"the site cannot start the command: {errors.exceptions[0]}")
        finally:
            self._running -= 1
        if last is not None:
            with suppress(FogError):
                await self._send(inquiry, last)

    async def _run_process(
        self, inquiry: Inquiry, program: Sequence[str], environment: dict[str, str]
    ) -> CommandOutput:
        """Send a command's output, and return the last part, which has its exit code."""

        async def copy(stream: ByteReceiveStream | None, name: Literal["stdout", "stderr"]) -> None:
            decoder = codecs.getincrementaldecoder("utf-8")(errors="replace")
            with suppress(anyio.EndOfStream):
                while stream is not None:
                    text = decoder.decode(await stream.receive(PART_BYTES))
                    output = CommandOutput(stdout=text) if name == "stdout" else CommandOutput(stderr=text)
                    await self._send(inquiry, output)

        async def keep_alive() -> None:
            await every(KEEPALIVE_S, lambda: self._send(inquiry, CommandOutput()), immediately=True)

        command = [*program, *inquiry.arguments]
        process = await anyio.open_process(command, stdin=subprocess.DEVNULL, env=environment)
        async with anyio.create_task_group() as confirming, process:  # Cancellation kills the process.
            confirming.start_soon(keep_alive)
            async with anyio.create_task_group() as copying:
                copying.start_soon(copy, process.stdout, "stdout")
                copying.start_soon(copy, process.stderr, "stderr")
            await process.wait()
            confirming.cancel_scope.cancel()
        code = process.returncode or 0
        return CommandOutput(exit_code=code if code >= 0 else EXIT_KILLED)

    async def _send(self, inquiry: Inquiry, output: CommandOutput) -> None:
        await self._uplink.request(InquiryReply(inquiry.id, output))


def _rejection(text: str) -> CommandOutput:
    return CommandOutput(stderr=f"fogactors: {text}\n", exit_code=EXIT_REJECTED)
