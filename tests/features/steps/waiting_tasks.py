"""Synchronous workflows, which a child process can import."""

from fogactors import Context, Service

shop = Service("shop")


@shop.task
async def double(number: int) -> int:
    return 2 * number


def workflow(number: int, ctx: Context = Context()) -> tuple[int, int]:
    try:
        doubled = ctx.blocking_run("double", double.call(number))
        added = ctx.blocking_wait_for("add", int, timeout=60)
        ctx.blocking_sleep("rest", 0.05)
    except Exception:
        return 0, 0
    return doubled + added, ctx.attempt


in_thread = shop.task(name="in_thread")(workflow)
in_process = shop.task(name="in_process", process=True)(workflow)
