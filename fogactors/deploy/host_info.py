"""Print the host information that Docker does not report, as one line of JSON: `python host_info.py PORT...`.

This script runs as a job in the fogactors image, which may be of another version, so it uses only the standard library.
"""

from __future__ import annotations

import errno
import json
import os
import shutil
import socket
import sys
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path


def _host_info(ports: Iterable[int]) -> dict[str, object]:
    retries: int | None = None
    with suppress(OSError, ValueError):
        retries = int(Path("/proc/sys/net/ipv4/tcp_retries2").read_text(encoding="ascii"))
    return {
        "host": os.environ.get("FOG_HOST", ""),
        "disk_free_mb": shutil.disk_usage("/").free // 1_048_576,
        "taken": [port for port in ports if _is_taken(port)],
        "tcp_retries2": retries,
    }


def _is_taken(port: int) -> bool:
    with socket.socket() as probe:
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)  # Ignore connections in TIME_WAIT.
        try:
            probe.bind(("", port))
        except OSError as error:
            return error.errno == errno.EADDRINUSE
    return False


if __name__ == "__main__":
    sys.stdout.write(json.dumps(_host_info(int(word) for word in sys.argv[1:])) + "\n")
