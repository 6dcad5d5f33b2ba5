"""Deprecated aliases for renamed parts of the public API. Importing one emits a warning. See docs/upgrading.md."""

import sys
import warnings
from collections.abc import Callable
from typing import Any, Final

RENAMED: Final = {
    "fogactors.Whereabouts": "TaskStatus",
    "fogactors.core.Context": "ActorContext",
    "fogactors.core.Node": "ActorNode",
    "fogactors.errors.CoordError": "StoreError",
    "fogactors.errors.CoordRefused": "StoreRejected",
    "fogactors.errors.CoordUnavailable": "StoreUnavailable",
    "fogactors.errors.SubmittedInPart": "PartiallySubmitted",
    "fogactors.tasks.events.TaskEnded": "TaskFinished",
    "fogactors.tasks.events.TaskHandedBack": "TaskRequeued",
    "fogactors.tasks.events.TaskRefused": "TaskRejected",
    "fogactors.testing.Life": "LifecycleEntry",
    "fogactors.testing.Part": "Behavior",
}


def deprecated_names(module: str, *, stacklevel: int = 2) -> Callable[[str], Any]:
    """Create a module-level `__getattr__` that resolves deprecated names.

    Assign the function inside an `if not TYPE_CHECKING` block. Otherwise, type checkers will allow any name to be
    imported from the module.

    Args:
        module: The name of the module.
        stacklevel: The frame to which the warning is attributed, as in `warnings.warn`.

    Returns:
        A function that returns the renamed object, and raises `AttributeError` for any other name.
    """

    def resolve(name: str) -> Any:
        new = RENAMED.get(f"{module}.{name}")
        if new is None:
            raise AttributeError(f"module {module!r} has no attribute {name!r}")
        warnings.warn(f"{module}.{name} was renamed to {new}", DeprecationWarning, stacklevel=stacklevel)
        return getattr(sys.modules[module], new)

    return resolve
