"""Tasks that insert rows into PostgreSQL. Each thread has one connection, and each statement commits."""

import asyncio
import sys
import threading

import psycopg

from fogactors import Service

bench = Service("inserts")
local = threading.local()


def execute(statement: str, *values: object) -> None:
    if not hasattr(local, "connection"):
        local.connection = psycopg.connect(autocommit=True)
    local.connection.execute(statement, values)


@bench.task
def single(row: tuple[int, str]) -> None:
    execute("INSERT INTO readings (number, note) VALUES (%s, %s) ON CONFLICT DO NOTHING", *row)


@bench.task(batch=500)
def batched(rows: list[tuple[int, str]]) -> None:
    execute(
        "INSERT INTO readings (number, note) SELECT * FROM unnest(%s::int[], %s::text[]) ON CONFLICT DO NOTHING",
        *map(list, zip(*rows, strict=True)),
    )


async def submit(name: str, count: int) -> None:
    task = {"single": single, "batched": batched}[name]
    async with bench:
        await bench.submit_many(task.call((number, f"reading {number}")) for number in range(count))


if __name__ == "__main__":
    asyncio.run(submit(sys.argv[1], int(sys.argv[2])))
