"""The application that wrote `journal_2.sql`. It logs each run to `runs.log`.

Tasks stop at `wait_for_gate` until the file `gate` exists, which is how they were left unfinished.
"""

from pathlib import Path

import anyio

from fogactors import Context, Service

shop = Service("shop")


def log(line: str) -> str:
    with Path("runs.log").open("a") as file:
        print(line, file=file)
    return line


async def wait_for_gate() -> None:
    while not await anyio.Path("gate").exists():  # noqa: ASYNC110
        await anyio.sleep(0.05)


@shop.task(name="shop.echo")  # The tests import this module under another name.
async def echo(text: str) -> str:
    return log(text)


@shop.task
async def double(number: int, gated: bool = False) -> int:
    if gated:
        await wait_for_gate()
    log(f"double {number}")
    return 2 * number


@shop.task
async def total(numbers: list[int]) -> int:
    log(f"total {numbers}")
    return sum(numbers)


@shop.task(retry=3)
async def checkout(ctx: Context = Context()) -> list[str]:
    charged = await ctx.step("charge", log, "charge")
    if ctx.attempt == 1:
        raise ConnectionError
    await wait_for_gate()
    return [charged, await ctx.step("ship", log, "ship")]


@shop.task(at_once=1, rate="1/d")
async def daily() -> None:
    log("daily")


@shop.task
async def fragile() -> str:
    if not await anyio.Path("gate").exists():
        raise ValueError("the gate is closed")
    return log("replayed")
