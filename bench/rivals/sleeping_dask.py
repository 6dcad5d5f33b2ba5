"""The submitter for Dask. Sizes are declared as worker resources."""

import json
import os
import sys

import sleeping
from distributed import Client

if __name__ == "__main__":
    futures = []  # Dask cancels a task when its future is garbage collected.
    with Client(os.environ["BENCH_DASK"], timeout=90) as client:
        for line in sys.stdin:
            for job in json.loads(line):
                size = {"millicores": round(job["cpu"] * 1000), "memory_mb": job["memory_mb"]}
                future = client.submit(
                    sleeping.sleep,
                    job["key"],
                    job["duration_s"],
                    key=("sleep", job["key"]),
                    priority=sleeping.PRIORITY_NUMBERS[job["priority"]],
                    resources=size if job["memory_mb"] else None,
                    fifo_timeout="0ms",
                )
                futures.append(future)
