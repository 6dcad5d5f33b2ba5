"""A web application that sends a stream as server-sent events. It closes the first response after 300 tokens."""

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Annotated

from fastapi import FastAPI, Header
from fastapi.responses import HTMLResponse
from fastapi.sse import EventSourceResponse, ServerSentEvent

from fogactors import Service, StreamRestart

TOKENS = 1000
RECONNECT_AT = 300
STALL_AT = 600
PAGE = """<script>
window.received = [];
window.connections = 0;
const source = new EventSource(`/answers/${location.hash.slice(1)}`);
source.onopen = () => connections++;
source.onmessage = (event) => received.push(JSON.parse(event.data));
source.addEventListener("restart", () => received.push("restart"));
source.addEventListener("end", () => { source.close(); window.hasEnded = true; });
</script>"""

chat = Service("chat")
app = FastAPI(lifespan=chat.lifespan)


@chat.task
async def answer() -> AsyncIterator[str]:
    """Yield the tokens. The first run stalls, so that the test can kill its worker."""
    marker = Path("has-run")
    is_first_run = not marker.exists()  # noqa: ASYNC240
    marker.touch()  # noqa: ASYNC240
    for number in range(TOKENS):
        await asyncio.sleep(3600 if is_first_run and number == STALL_AT else 0.001)
        yield f"token {number}"


@app.get("/", response_class=HTMLResponse)
async def page() -> str:
    return PAGE


@app.post("/answers")
async def ask() -> str:
    return (await answer.submit()).id


@app.get("/answers/{task_id}", response_class=EventSourceResponse)
async def read(task_id: str, last_event_id: Annotated[str | None, Header()] = None) -> AsyncIterator[ServerSentEvent]:
    async for item in chat.handle(task_id).stream(after=last_event_id, yields=str):
        if isinstance(item, StreamRestart):
            yield ServerSentEvent(event="restart", data="", id=item.cursor)
            continue
        yield ServerSentEvent(data=item.value, id=item.cursor, retry=100)
        if last_event_id is None and item.value == f"token {RECONNECT_AT}":
            return
    yield ServerSentEvent(event="end", data="")
