"""Connection faults for the executor tests."""

from fogactors.testing.kit import eventually


async def reconnect(system):
    """Cut the light worker's connection, and wait until its normal-priority tasks have been delivered again."""
    system.cut("tier-executor-light")

    def is_back():
        depth = system.broker.depths()["tasks.normal"]
        return depth.consumers and not depth.ready

    await eventually(is_back, "the redeliveries")
