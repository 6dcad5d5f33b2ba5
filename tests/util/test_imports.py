"""`import_without_gc` leaves the garbage collector as it found it."""

import gc
import subprocess
import sys

import pytest

from fogactors.util.imports import import_without_gc


def test_collector_is_enabled_again_after_a_failed_import():
    with pytest.raises(ModuleNotFoundError):
        import_without_gc("fogactors.missing")
    assert gc.isenabled()


def test_disabled_collector_stays_disabled():
    gc.disable()
    try:
        with pytest.raises(ModuleNotFoundError):
            import_without_gc("fogactors.missing")
        assert not gc.isenabled()
    finally:
        gc.enable()


@pytest.mark.system
@pytest.mark.parametrize("setup", ["pass", "gc.freeze()"])
def test_import_neither_freezes_nor_unfreezes_objects(setup):
    script = f"""
import gc
from fogactors.util.imports import import_without_gc
{setup}
before = gc.get_freeze_count()
import_without_gc("colorsys")
assert before / 2 <= gc.get_freeze_count() <= before
"""
    subprocess.run([sys.executable, "-c", script], check=True, timeout=60)  # The test process has frozen objects.
