"""The application that docstring examples refer to. `tests/test_docstrings.py` runs this file before each example."""

from collections.abc import AsyncIterator
from contextlib import nullcontext
from dataclasses import dataclass
from pathlib import Path
from tempfile import TemporaryDirectory  # noqa: F401 - used by examples
from types import SimpleNamespace

from fogactors import Event, File, FlowFailure, FlowOutcome, Results, Service, SupervisorSpec
from fogactors.testing import Script

shop = Service("shop")
order, orders = "order-7", ["order-7", "order-8"]
url, urls = "memory://", ["https://example.com/a", "https://example.com/b"]
path = Path("cat.png")
request = SimpleNamespace(headers={})
response = SimpleNamespace(status_code=429)
spec = tree = SupervisorSpec(id="root", children=(Script().child("link"),))
DSN = "postgresql://shop"


@dataclass
class Payment:
    cents: int


class Pool:
    pass


def create_pool(dsn: str) -> nullcontext[Pool]:
    return nullcontext(Pool())


async def frames() -> AsyncIterator[Path]:
    yield path


async def charge_card(order: str) -> int:
    return 1250


async def send_receipt(payment: int) -> None: ...


async def audit(event: Event[dict]) -> None: ...


@shop.resource
async def db() -> AsyncIterator[Pool]:
    yield Pool()


@shop.rpc
async def estimate(grams: float) -> float:
    return grams / 10


@shop.task
async def charge(order: str, cents: int = 1250) -> str:
    return "paid"


@shop.task
async def digest(user: str) -> None: ...


@shop.task
async def shrink(source: Path, width: int = 640) -> Path:
    return source


@shop.task
async def fetch(url: str) -> str:
    return "image"


@shop.task
async def resize(image: str, width: int) -> str:
    return image


@shop.task
async def upload(image: str) -> str:
    return "https://example.com/image"


@shop.task
async def measure(url: str) -> int:
    return len(url)


@shop.task
async def total(sizes: Results[int]) -> int:
    return sum([size async for size in sizes])


@shop.task
async def archive(image: str) -> None:
    raise OSError("the archive is unavailable")


@shop.task
async def alert(failure: FlowFailure) -> None: ...


@shop.task
async def clean_up(outcome: FlowOutcome) -> None: ...


@shop.task
def count_lines(text: File) -> int:
    return len(text.path.read_text().splitlines())
