"""Parsers for the images' configuration files."""

from __future__ import annotations

from pathlib import Path

IMAGES = Path(__file__).parents[2] / "images"
PLACE = {"prometheus.tcp.port", "log.console", "log.file"}
"""The keys in rabbitmq.conf that set ports and log destinations. Test servers use different values."""
REDIS_PLACE = {"bind", "port", "dir"}
"""The keys in redis.conf that set the address and directory."""


def rabbitmq_conf() -> dict[str, str]:
    lines = (IMAGES / "rabbitmq/rabbitmq.conf").read_text().splitlines()
    return dict(line.split(" = ") for line in lines if line and not line.startswith("#"))


def redis_conf() -> dict[str, str]:
    lines = (IMAGES / "redis/redis.conf").read_text().splitlines()
    return dict(line.split(" ", 1) for line in lines if line and not line.startswith("#"))


def redis_manner() -> dict[str, str]:
    """Return the image's Redis settings, excluding the address and directory."""
    return {key: value for key, value in redis_conf().items() if key not in REDIS_PLACE}
