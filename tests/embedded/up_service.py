"""A service whose worker runs in a separate process alongside `fogactors up`."""

from fogactors import Service

squares = Service("squares")


@squares.task(result_ttl=3600)
async def square(number: int) -> int:
    return number**2
