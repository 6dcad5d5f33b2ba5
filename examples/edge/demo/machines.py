"""The processes and the network of the demonstration."""

import asyncio
import json
import os
import socket
import sys
from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from subprocess import PIPE, STDOUT

FOGACTORS = (sys.executable, "-m", "fogactors")
APPLICATION = Path(__file__).parents[1]


class Cable:
    """A TCP proxy that represents an uplink."""

    def __init__(self, port: int) -> None:
        self.port = port
        self.is_cut = False
        self.writers: list[asyncio.StreamWriter] = []

    def cut(self) -> None:
        self.is_cut = True
        while self.writers:
            self.writers.pop().close()

    def restore(self) -> None:
        self.is_cut = False

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        center_reader, center_writer = await asyncio.open_connection("127.0.0.1", self.port)
        self.writers += writer, center_writer
        if self.is_cut:
            self.cut()
        await asyncio.gather(self.copy(reader, center_writer), self.copy(center_reader, writer))

    async def copy(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with suppress(OSError):
            while data := await reader.read(65_536):
                writer.write(data)
                await writer.drain()
        writer.close()


class Server:
    """A running process whose output goes to a log file."""

    def __init__(self, process: asyncio.subprocess.Process, log: Path) -> None:
        self.process = process
        self.log = log

    @classmethod
    @asynccontextmanager
    async def start(cls, log: Path, *command: str | Path, **variables: str) -> AsyncGenerator[Server]:
        with log.open("w") as file:
            process = await asyncio.create_subprocess_exec(
                *command, cwd=APPLICATION, env=os.environ | variables, stdout=file, stderr=STDOUT
            )
        try:
            yield cls(process, log)
        finally:
            with suppress(ProcessLookupError):
                process.terminate()
            await process.wait()

    async def wait_for(self, text: str) -> None:
        """Wait until the process has logged `text`."""
        while text not in self.log.read_text():
            if self.process.returncode is not None:
                raise RuntimeError(f"{self.log.stem} has exited:\n{self.log.read_text()}")
            await asyncio.sleep(0.1)


def free_port() -> int:
    with socket.create_server(("127.0.0.1", 0)) as probe:
        return probe.getsockname()[1]


@asynccontextmanager
async def mosquitto(program: str, folder: Path) -> AsyncGenerator[str]:
    """Run Mosquitto on loopback, and yield its URL."""
    port = free_port()
    settings = folder / "mosquitto.conf"
    settings.write_text(f"listener {port} 127.0.0.1\nallow_anonymous true\nmax_queued_messages 100000\n")
    async with Server.start(folder / "mosquitto.log", program, "-c", settings) as server:
        await server.wait_for(" running")
        yield f"mqtt://127.0.0.1:{port}"


@asynccontextmanager
async def up(data: Path, *arguments: str | Path) -> AsyncGenerator[tuple[Server, str]]:
    """Run `fogactors up` with separate data and cache directories, and yield the process and its URL."""
    async with Server.start(
        data.with_suffix(".log"),
        *(*FOGACTORS, "up", *arguments, "--data", data),
        FOGACTORS_CONSOLE__PORT="0",
        FOGACTORS_RUNTIME_DIR=str(data),
        FOGACTORS_CACHE_DIR=str(data.with_suffix(".cache")),
        FOGACTORS_EXECUTOR__PROCESSES="1",  # The center keeps its data in global variables.
    ) as server:
        await server.wait_for("the server is up")
        yield server, json.loads((data / "up.json").read_text())["url"]


async def run(*command: str | Path, **variables: str) -> str:
    """Run a command, and return its output."""
    process = await asyncio.create_subprocess_exec(*command, env=os.environ | variables, stdout=PIPE, stderr=PIPE)
    output, errors = await process.communicate()
    if process.returncode != 0:
        raise RuntimeError(f"{' '.join(map(str, command))} failed:\n{output.decode()}{errors.decode()}")
    return output.decode().strip()


def print_logs(folder: Path) -> None:
    """Print the end of each server's log."""
    for log in sorted(folder.glob("*.log")):
        print(f"== {log.name}", *log.read_text().splitlines()[-20:], sep="\n", file=sys.stderr)
