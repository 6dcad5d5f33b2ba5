"""Import large modules faster."""

import gc
import sys
from importlib import import_module
from types import ModuleType


def import_without_gc(module: str) -> ModuleType:
    """Import and return a module, pausing the garbage collector unless the module is already loaded.

    Imports create many objects but little garbage. Scanning those objects would take a tenth of a client's startup.
    """
    if module in sys.modules or not gc.isenabled():
        return import_module(module)
    gc.disable()
    try:
        return import_module(module)
    finally:
        if not gc.get_freeze_count():  # Objects that the application has frozen must stay frozen.
            gc.freeze()
            gc.unfreeze()  # This moves the new objects to the oldest generation without scanning them.
        gc.enable()
