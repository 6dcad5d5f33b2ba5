"""The application that runs on the three-node cluster while a test injects faults."""

from __future__ import annotations

import os
import time

from fogactors import Service

RUNS = "runs"
"""The file in the working directory that has the number and the Unix time of each run."""

load = Service("load")


@load.task(result_ttl=3600)
async def touch(number: int) -> int:
    file = os.open(RUNS, os.O_WRONLY | os.O_APPEND | os.O_CREAT)
    os.write(file, f"{number} {time.time()}\n".encode("ascii"))
    os.close(file)
    return number


@load.task
async def fail() -> None:
    raise ValueError("this task always fails")
