"""Compare inserts into PostgreSQL with one task per row, and with `batch=500` and one statement per batch.

    make bench BENCH=inserts [ARGS="--rounds 5"]

A worker with default options starts with a full queue, and stores a result for each row. The measurement covers the
middle 70% of the rows. All servers run on this machine. PostgreSQL flushes each commit, unless you add `--no-fsync`.
"""

import argparse
import os
import statistics
import subprocess
import sys
import time

import anyio
import psycopg
import redis
from compare import DEADLINE_S, HERE, ROOT, Figure, Rival, apply_topology, cpu_s, empty_store, environment, worker

sys.path.append(str(ROOT))

from tests.services.postgresql import PostgreSQL

ROWS = {"single": 20_000, "batched": 60_000}
WORKER = ("-m", "fogactors", "worker", "ours_inserts:bench")


class Database(PostgreSQL):
    has_fsync = True

    def program(self) -> list[str]:
        return [*super().program(), "-c", f"fsync={self.has_fsync}"]


def measure(task: str, database: psycopg.Connection, store: redis.Redis) -> Figure:
    def wait_for(count: float) -> int:
        deadline = time.monotonic() + DEADLINE_S
        while (inserted := database.execute("SELECT count(*) FROM readings").fetchone()[0]) < count:
            if time.monotonic() > deadline:
                raise TimeoutError(f"{task} inserted only {inserted} rows")
            time.sleep(0.1)
        return inserted

    rows = ROWS[task]
    empty_store(store)
    database.execute("TRUNCATE readings")
    submit = [sys.executable, "ours_inserts.py", task, str(rows)]
    subprocess.run(submit, cwd=HERE / "rivals", env=environment(), check=True)
    with worker(Rival("fogactors", "", WORKER, "", rows), environment()) as process:
        first = wait_for(0.2 * rows)
        began = time.perf_counter()
        cpu_began = cpu_s(process)
        count = wait_for(0.9 * rows) - first
        figure = Figure(count / (time.perf_counter() - began), (cpu_s(process) - cpu_began) / count * 1e6)
        wait_for(rows)
    [commits] = database.execute("SELECT count(DISTINCT xmin::text) FROM readings").fetchone()
    print(task, figure, f"{rows / commits:.0f} rows per commit, load {os.getloadavg()[0]:.1f}", file=sys.stderr)
    return figure


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--rounds", type=int, default=3, help="report the medians of this many runs (default: 3)")
    parser.add_argument("--no-fsync", action="store_true", help="do not flush PostgreSQL's commits")
    options = parser.parse_args()
    apply_topology()
    server = Database()
    server.has_fsync = not options.no_fsync
    anyio.run(server.start)
    try:
        os.environ.update(server.variables())
        with (
            psycopg.connect(autocommit=True) as database,
            redis.Redis.from_url(os.environ["FOGACTORS_TEST_REDIS_URL"]) as store,
        ):
            database.execute("CREATE TABLE readings (number int PRIMARY KEY, note text)")
            rounds = [{task: measure(task, database, store) for task in ROWS} for _ in range(options.rounds)]
    finally:
        anyio.run(server.stop, 0)
    print("| | Rows/s | Worker CPU per row (µs) |\n|---|---:|---:|")
    for task in ROWS:
        rate = statistics.median(figures[task].per_s for figures in rounds)
        cpu_us = statistics.median(figures[task].cpu_us for figures in rounds)
        print(f"| {task} | {rate:,.0f} | {cpu_us:,.0f} |")


if __name__ == "__main__":
    main()
