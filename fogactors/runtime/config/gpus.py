"""Find the NVIDIA GPUs that this process may use."""

import os
from contextlib import suppress
from itertools import takewhile
from typing import Any, cast

lazy import pynvml  # pyright: ignore[reportMissingTypeStubs]


def find_gpus() -> list[str]:
    """Return the names of the GPUs that `CUDA_VISIBLE_DEVICES` allows, or an empty list if there is no driver."""
    nvml = cast("Any", pynvml)
    uuids: list[str] = []
    with suppress(nvml.NVMLError):
        nvml.nvmlInit()
        try:
            handles = map(nvml.nvmlDeviceGetHandleByIndex, range(nvml.nvmlDeviceGetCount()))
            uuids = [nvml.nvmlDeviceGetUUID(handle) for handle in handles]
        finally:
            nvml.nvmlShutdown()

    indexes = [str(index) for index in range(len(uuids))]
    visible = os.environ.get("CUDA_VISIBLE_DEVICES")
    if visible is None or not uuids:
        return indexes
    # Like CUDA, ignore everything after an invalid entry. An entry may also be the start of a UUID.
    entries = visible.replace(" ", "").split(",")
    return list(takewhile(lambda entry: entry in indexes or entry.startswith(("GPU-", "MIG-")), entries))
