"""Synchronous generators and readers, which a child process can import."""

from collections.abc import Generator, Iterator

from fogactors import Context, Service

shop = Service("shop")


def review(ctx: Context = Context()) -> Iterator[str]:
    yield ctx.blocking_step("draft", lambda: "draft")
    yield ctx.blocking_wait_for("verdict", str, timeout=60)


def with_result() -> Generator[int, None, int]:
    yield 1
    return 2


@shop.task
def count(stop: int) -> Iterator[int]:
    yield from range(stop)


def total(stop: int) -> int:
    return sum(item.value for item in shop.blocking.submit(count, stop).stream())


def define(function):
    """Define a function as a task in a thread, and as a task in a child process."""
    name = function.__name__
    return {
        "thread": shop.task(name=f"{name}_in_thread")(function),
        "process": shop.task(name=f"{name}_in_process", process=True)(function),
    }


REVIEW = define(review)
WITH_RESULT = define(with_result)
TOTAL = define(total)
