"""The registries in which a worker looks up tasks by name."""

from collections.abc import Callable, Iterable
from importlib import import_module
from typing import (
    Any,
    Final,
)
from weakref import WeakValueDictionary
lazy from difflib import get_close_matches

from fogactors.errors import (
    ConfigError,
    TaskDefinitionError,
    UnknownTask,
)
from fogactors.tasks.define.limit import Limit
from fogactors.tasks.define.task import RelayTarget, TaskDef

# The error for an unknown task suggests this many similar names. If there are none, it lists this many other names.
_MAX_SUGGESTED: Final = 3
_MAX_LISTED: Final = 5


class Registry:
    """A collection of tasks, indexed by name and by alias. `@task` uses `default_registry`."""

    def __init__(self) -> None:
        self._tasks: dict[str, TaskDef[..., Any]] = {}
        self.import_missing: Callable[[str], None] = lambda name: None
        """A function that `get` calls with an unknown name. It may import the module that defines the task."""

    def __contains__(self, name: str) -> bool:
        return name in self._tasks

    def add(self, definition: TaskDef[..., Any]) -> None:
        """Register a task, replacing any earlier definition of the same function so that modules can be reloaded.

        Raises `TaskDefinitionError` if a different function is already registered under its name or an alias.
        """
        self._check_aliases(definition)
        existing = self._tasks.get(definition.name)
        if existing is not None and (existing.module, existing.qualname) != (definition.module, definition.qualname):
            raise TaskDefinitionError(
                f"task {definition.name}: {existing.module}.{existing.qualname} already has this name; "
                f"give {definition.module}.{definition.qualname} a different name with @task(name=...)",
                code="duplicate",
            )
        if existing is None and definition.limit is not None:
            self._check_limit(definition.name, definition.limit)

        for alias in existing.aliases if existing else ():
            self._tasks.pop(alias, None)
        self._tasks.update(dict.fromkeys((definition.name, *definition.aliases), definition))

    def _check_aliases(self, definition: TaskDef[..., Any]) -> None:
        for name in (definition.name, *definition.aliases):
            other = self._tasks.get(name)
            if other is not None and other.name != definition.name:
                raise TaskDefinitionError(
                    f"task {definition.name}: the name {name!r} already refers to task {other.name}; "
                    "remove the alias, or choose a different name",
                    code="duplicate",
                )

    def _check_limit(self, name: str, limit: Limit) -> None:
        for other in self._tasks.values():
            if other.limit is not None and other.limit.conflicts_with(limit):
                raise TaskDefinitionError(
                    f"task {name}: {other.name} already has a different limit named {limit.name!r}; "
                    "pass the same SharedLimit to both tasks, without mixing per and fair, or rename one of the limits"
                )

    def get(self, name: str) -> TaskDef[..., Any]:
        """Return the task with the given name or alias. Raises `UnknownTask`, which suggests similar names."""
        try:
            return self._tasks[name]
        except KeyError:
            pass
        self.import_missing(name)
        if name not in self._tasks:
            raise self._unknown(name)
        return self._tasks[name]

    def definitions(self) -> tuple[TaskDef[..., Any], ...]:
        """Return all tasks, sorted by name."""
        return tuple(self._tasks[name] for name in self.names())

    def names(self) -> tuple[str, ...]:
        """Return the names of all tasks in sorted order, without their aliases."""
        return tuple(sorted({definition.name for definition in self._tasks.values()}))

    def other_names(self, name: str) -> list[str]:
        """Return the other names that refer to the same task as `name`."""
        definition = self._tasks.get(name)
        if definition is None:
            return []
        return [other for other in (definition.name, *definition.aliases) if other != name]

    def import_modules(self, names: Iterable[str]) -> None:
        """Import the modules that define tasks, and resolve the types of all tasks.

        Raises:
            ConfigError: A module cannot be imported.
            TaskDefinitionError: A task has invalid annotations.
        """
        for name in names:
            try:
                import_module(name)
            except (Exception, SystemExit) as error:  # A script without a main guard may call sys.exit().
                cause = type(error).__name__
                if str(error):
                    cause += f": {error}"
                raise ConfigError(f"cannot import the task module {name!r}: {cause}") from error
        for definition in self.definitions():
            definition.validate()

    def _unknown(self, name: str) -> UnknownTask:
        """Return the error for an unknown task. The registry of a `TaskQueue` overrides this method."""
        return UnknownTask(f"no task is named {name!r}; {self._hint_for(name)}")

    def _hint_for(self, unknown: str) -> str:
        """Return advice for a caller who has requested an unknown task."""
        names = self.names()
        if not names:
            return "specify its module with --import or in [tasks] modules"
        if similar := _similar_names(unknown, names):
            return f"did you mean {' or '.join(similar[:_MAX_SUGGESTED])}?"
        hint = f"the imported modules define {', '.join(names[:_MAX_LISTED])}"
        if len(names) > _MAX_LISTED:
            hint += f" and {len(names) - _MAX_LISTED} more"
        return hint


def _similar_names(unknown: str, names: tuple[str, ...]) -> list[str]:
    """Return the task names that resemble an unknown name, best match first."""
    # Compare names without their module prefix first. Omitting the module is the most likely mistake, and the full
    # names of tasks in the same module all look similar.
    short_names = {name: name.rpartition(".")[2] for name in names}
    similar: list[str] = []
    for match in get_close_matches(unknown.rpartition(".")[2], short_names.values(), n=_MAX_SUGGESTED):
        similar += [name for name in names if short_names[name] == match]
    return similar or get_close_matches(unknown, names)


default_registry = Registry()
"""The registry that `@task` uses."""
process_tasks: dict[tuple[str, str], TaskDef[..., Any]] = {}
"""The tasks that run in a child process, by module and name. The child looks up the tasks of every service here."""


services: Final[WeakValueDictionary[str, RelayTarget]] = WeakValueDictionary()
"""The services that are defined in this process, by name."""
