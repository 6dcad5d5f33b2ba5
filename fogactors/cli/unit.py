"""The unit file with which systemd runs `fogactors up`."""

from __future__ import annotations

import re
import shlex
import sys
from collections.abc import Sequence
from math import ceil
from pathlib import Path
from typing import Final

from fogactors.text import printable

OPTION: Final = "--service-file"
MARGIN_S: Final = 5
"""Seconds that systemd waits longer than the process gives itself for a stop."""

_PLAIN: Final = re.compile(r"[\w@%+=:,./-]+", re.ASCII)

_UNIT: Final = """\
# The `fogactors up` of one user. To install it:
#     mkdir --parents ~/.config/systemd/user
#     {command} > ~/.config/systemd/user/fogactors.service
#     systemctl --user daemon-reload
#     systemctl --user enable --now fogactors
#     loginctl enable-linger                  # it runs from the boot on, also while you are not logged in
# Its log: journalctl --user --unit fogactors

[Unit]
Description=fogactors: a broker, a store and workers

[Service]
Type=notify
ExecStart={start}
WorkingDirectory={folder}
# Variables, such as FOGACTORS_LOG__LEVEL=warning, are not taken over from the shell. Name them here, or a file of them:
#Environment=
#EnvironmentFile=
Restart=on-failure
RestartSec=1
# Wrong settings or arguments, which a restart does not mend.
RestartPreventExitStatus=2
# It drains: only the main process gets the signal, and ends the others.
KillMode=mixed
TimeoutStopSec={stop_s}
# A task that runs out of memory is ended alone.
OOMPolicy=continue
NoNewPrivileges=yes
RestrictSUIDSGID=yes
RestrictRealtime=yes
LockPersonality=yes
SystemCallArchitectures=native

[Install]
WantedBy=default.target
"""


def unit_file(words: Sequence[str], stop_budget_s: float) -> str:
    """Return the unit file.

    Args:
        words: The arguments of the command, `--service-file` included.
        stop_budget_s: Seconds that the process gives itself for a stop.
    """
    own = [sys.executable, "-m", "fogactors"]
    return _UNIT.format(
        command=printable(shlex.join(("fogactors", *words))),
        start=" ".join(map(_quoted, (*own, *(word for word in words if word != OPTION)))),
        folder=str(Path.cwd()).replace("%", "%%"),
        stop_s=ceil(stop_budget_s) + MARGIN_S,
    )


def _quoted(word: str) -> str:
    """Return a word as systemd reads it: with quotes, and without its specifiers and variables."""
    word = word.replace("%", "%%")
    if _PLAIN.fullmatch(word):
        return word
    escaped = word.replace("\\", "\\\\").replace('"', '\\"').replace("\n", "\\n").replace("$", "$$")
    return f'"{escaped}"'
