"""Import large modules faster."""

import gc
import sys
from importlib import import_module


def import_without_gc(module: str) -> None:
    """Import a module with the garbage collector paused, unless the module is already loaded.

    Imports create many objects but little garbage. Scanning those objects would take a tenth of a client's startup.
    """
    if module not in sys.modules and gc.isenabled():
        gc.disable()
        try:
            import_module(module)
        finally:
            gc.enable()
