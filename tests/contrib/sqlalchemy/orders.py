"""An application that `test_processes.py` deploys. As a script, it is a client that runs a range of transactions."""

import asyncio
import os
import signal
import sys
from pathlib import Path

import sqlalchemy as sa
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session

from fogactors import File, Service, chain
from fogactors.contrib.sqlalchemy import AsyncOutbox, Outbox
from fogactors.util.timings import Timings

URL = os.environ["ORDERS_DATABASE"]
SWEEPER = os.environ.get("ORDERS_SWEEPER")

service = Service(Path(__file__).stem)
service.internals.connection.timings = Timings(outbox_sweep_s=0.2, outbox_lease_s=5)
metadata = sa.MetaData()
orders = sa.Table("orders", metadata, sa.Column("name", sa.Text, primary_key=True), sa.Column("task_id", sa.Text))
engine = sa.create_engine(URL)
async_engine = create_async_engine(URL.replace("sqlite:", "sqlite+aiosqlite:"))
outbox = Outbox(service, engine, metadata, on=SWEEPER)
async_outbox = AsyncOutbox(service, async_engine, metadata, on=SWEEPER)


@service.task(name="ship")
def ship(name: str) -> str:
    """Record the run, and fail unless the order is visible."""
    with Path("runs").open("a") as runs:
        runs.write(f"{name}\n")
    with engine.connect() as connection:
        return connection.execute(sa.select(orders.c.name).where(orders.c.name == name)).scalar_one()


@service.task
def measure(file: File, text: str) -> int:
    return len(file.path.read_bytes()) + len(text)


@service.task(process=True, on="sender")
def submit_payloads(size: int) -> list[str]:
    """Submit a task and a flow for the other worker, with arguments that only this worker has cached."""
    task = measure.options(on="receiver")
    with Session(engine) as session, session.begin():
        return [
            outbox.submit(session, task.call(File.from_bytes(b"a" * size, "a"), "a " * size)).id,
            outbox.submit(session, chain(task.call(File.from_bytes(b"b" * size, "b"), "b " * size))).id,
        ]


@service.task(offload=True)
def offloadable() -> None:
    with Session(engine) as session, session.begin():
        place(session, "offloadable")


@service.task(offload=True, process=True)
def offloadable_in_process() -> None:
    offloadable()


def place(session: Session, name: str) -> None:
    handle = outbox.submit(session, ship.call(name))
    session.execute(orders.insert().values(name=name, task_id=handle.id))


async def place_async(session: AsyncSession, name: str) -> None:
    handle = await async_outbox.submit(session, ship.call(name))
    await session.execute(orders.insert().values(name=name, task_id=handle.id))


def transact(numbers: range) -> None:
    """Roll back every fifth transaction and every other savepoint, and then crash inside a transaction."""
    with Session(engine) as session:
        for number in numbers:
            place(session, str(number))
            if number % 3 == 0:
                with session.begin_nested() as savepoint:
                    place(session, f"{number}-nested")
                    if number % 2:
                        savepoint.rollback()
            if number % 5 == 0:
                session.rollback()
            session.commit()
        place(session, f"{numbers.start}-uncommitted")
        os.kill(os.getpid(), signal.SIGKILL)


async def transact_async(numbers: range) -> None:
    """Run the same transactions as `transact`, and crash right after the last commit."""
    async with service, AsyncSession(async_engine) as session:
        for number in numbers:
            await place_async(session, str(number))
            if number % 3 == 0:
                async with session.begin_nested() as savepoint:
                    await place_async(session, f"{number}-nested")
                    if number % 2:
                        await savepoint.rollback()
            if number % 5 == 0:
                await session.rollback()
            await session.commit()
        os.kill(os.getpid(), signal.SIGKILL)


if __name__ == "__main__":
    mode, start, stop = sys.argv[1:]
    if mode == "async":
        asyncio.run(transact_async(range(int(start), int(stop))))
    else:
        transact(range(int(start), int(stop)))
