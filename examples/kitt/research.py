"""The research worker, which runs up to three tasks at a time, highest priority first."""

from __future__ import annotations

from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from typing import Any

from examples.kitt import names
from fogactors import EventBus, QueueTask, TaskQueue


@dataclass
class Query:
    query: str
    max_results: int = 10


@asynccontextmanager
async def running(url: str, store: str) -> AsyncGenerator[None]:
    async with (
        EventBus(url, source="research-worker", exchange=names.EVENTS) as bus,
        TaskQueue(url, names.RESEARCH, exchange=names.TASKS, declared=True, store=store) as queue,
    ):

        @queue.handler("research_paper")
        async def research(task: QueueTask[Query]) -> dict[str, Any]:
            found = [f"{task.data.query}, part {number + 1}" for number in range(task.data.max_results)]
            await bus.publish("research.task.completed", {"query": task.data.query, "papers": len(found)})
            return {"papers": found}

        await queue.start(concurrency=3)
        yield
