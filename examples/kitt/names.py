"""Shared helpers for the services: the settings, and the exchange and queue names from `actors.toml`."""

from __future__ import annotations

import os
import sys
from pathlib import Path

from fogactors import Settings, load_settings

EVENTS = "kitty.events"
TASKS = "kitty.tasks"
RPC = "kitty.rpc"

ESTIMATE = "fabrication.estimate.rpc"
RESEARCH = "research.tasks"
RETRY = "retry.fabrication"


def say(line: str) -> None:
    """Print a line in a single write and flush it, because several processes share the terminal."""
    sys.stdout.write(f"{line}\n")
    sys.stdout.flush()


def settings() -> Settings:
    return load_settings(Path(__file__).with_name("actors.toml"), os.environ, default_ok=False)
