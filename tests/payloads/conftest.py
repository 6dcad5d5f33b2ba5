"""Fixtures for the tests of payloads."""

import shutil
from pathlib import Path

import pytest

from fogactors import Service
from fogactors.payloads.cache import CACHE_DIR


@pytest.fixture(autouse=True)
def cache(tmp_path, monkeypatch) -> Path:
    """Give each test an empty cache."""
    monkeypatch.setenv(CACHE_DIR, str(path := tmp_path / "cache"))
    yield path
    shutil.rmtree(path, ignore_errors=True)


@pytest.fixture
def service() -> Service:
    return Service("media")
