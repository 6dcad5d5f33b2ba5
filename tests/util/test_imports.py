"""`import_without_gc` leaves the garbage collector as it found it."""

import gc

import pytest

from fogactors.util.imports import import_without_gc


def test_collector_is_enabled_again_after_a_failed_import():
    with pytest.raises(ModuleNotFoundError):
        import_without_gc("fogactors.missing")
    assert gc.isenabled()


def test_disabled_collector_stays_disabled():
    gc.disable()
    try:
        import_without_gc("fogactors.missing")
        assert not gc.isenabled()
    finally:
        gc.enable()
