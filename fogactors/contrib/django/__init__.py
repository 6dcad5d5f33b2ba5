"""Run the tasks of a Django project, whether they belong to a `Service` or to Django's tasks framework.

A worker sets up Django, finds the project's tasks and manages their database connections without any configuration. Add
`fogactors.contrib.django` to `INSTALLED_APPS` for tasks that run in other processes, such as `runserver` and tests.

`Service` tasks require Django 5.2 or later. The tasks framework requires Django 6.0 or later, and this setting::

    TASKS = {
        "default": {
            "BACKEND": "fogactors.contrib.django.FogactorsBackend",
            "OPTIONS": {"service": "mysite"},
        }
    }

To run the tasks of `TASKS["default"]`, set `DJANGO_SETTINGS_MODULE` and run
`fogactors worker fogactors.contrib.django:default`. If no broker is configured, each task runs in the process that
enqueued it.
"""
# pyright: basic, reportMissingImports=false
# Type checking is relaxed in this package, because Django has no type annotations.

from __future__ import annotations

from importlib import import_module
from typing import TYPE_CHECKING, Any, TypeVar

from django.conf import settings
from django.db import transaction

if TYPE_CHECKING:
    from fogactors import Flow
    from fogactors.service.prepared import Prepared
    from fogactors.tasks.task import TaskCall

__all__ = ["submit_on_commit"]

R = TypeVar("R")


def submit_on_commit(work: TaskCall[R] | Flow[R], /, *, using: str | None = None, robust: bool = False) -> Prepared[R]:
    """Submit a task or a flow when the current database transaction commits.

    The arguments are validated and encoded immediately. Nothing is submitted if the transaction or the enclosing
    savepoint is rolled back. Outside a transaction, the work is submitted immediately.

    Args:
        work: A flow, or a task with its arguments, such as `charge.call("order-7")`.
        using: The alias of the database. Defaults to `"default"`.
        robust: Whether to log an error that occurs after the commit, as in Django's `on_commit`. By default, the error
            is raised at the end of the `atomic` block, and the transaction's remaining callbacks do not run.

    Returns:
        The prepared submission. You can save its `id` in the same transaction.

    Raises:
        TaskDefinitionError: `work` is not a call or a flow, or does not belong to a service.
        FogError: The work is invalid, the service cannot connect, or the store is unavailable for a flow. See
            `Service.submit` for the individual errors.
    """
    from fogactors.service.prepared import prepare  # Child processes import this package, but rarely submit.

    prepared = prepare(work)
    transaction.on_commit(prepared.submit, using=using, robust=robust)
    return prepared


def __getattr__(name: str) -> Any:
    """Import the backend on first use, because Django 5.2 has no tasks framework.

    Any other name is a key of `TASKS`, and resolves to that backend's service so that a worker can load it.
    """
    if name in ("FogactorsBackend", "Options"):
        return getattr(import_module(f"{__name__}.backend"), name)
    if name.startswith("_") or name not in getattr(settings, "TASKS", ()):
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return import_module(f"{__name__}.backend").service_of(name)
