"""A service with a task that waits for a signal."""

from fogactors import Context, Service

service = Service(__name__.rpartition(".")[2])


@service.task(name="approve")
async def approve(ctx: Context = Context()) -> int:
    return await ctx.wait_for("discount", int, timeout=3600)
