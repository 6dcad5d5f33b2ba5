"""The service that runs at the center. It collects the readings, images and alarms of all sites."""

from collections import defaultdict

from fogactors import Context, File, Service

hub = Service("hub")

# A task can run twice, so the data is keyed by its sequence number. A real application would use a database.
readings: defaultdict[str | None, dict[int, float]] = defaultdict(dict)
images: defaultdict[str | None, dict[int, bytes]] = defaultdict(dict)
alarms: defaultdict[str | None, set[tuple[str, int]]] = defaultdict(set)


@hub.task
async def save_reading(number: int, celsius: float, ctx: Context = Context()) -> None:
    readings[ctx.origin][number] = celsius  # The origin is the verified name of the site.


@hub.task(priority="low")
async def save_image(number: int, image: File, ctx: Context = Context()) -> None:
    """Save an image that has a hot spot. Readings and alarms overtake its upload."""
    images[ctx.origin][number] = image.path.read_bytes()


@hub.task(priority="high")
async def save_alarm(sensor: str, number: int, ctx: Context = Context()) -> None:
    alarms[ctx.origin].add((sensor, number))


@hub.rpc
async def received(site: str) -> tuple[int, int, int, int]:
    """Return the numbers of readings, images and alarms that have arrived from a site, and the size of the images."""
    return len(readings[site]), len(images[site]), len(alarms[site]), sum(map(len, images[site].values()))
