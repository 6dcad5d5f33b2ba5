"""Expand the type aliases that the `type` statement defines."""

from typing import Any, TypeAliasType, TypeVar, get_args, get_origin


def expand_aliases(hint: Any, enclosing: tuple[TypeAliasType, ...] = ()) -> Any:
    """Return a type hint with each alias replaced by its value. A recursive alias is expanded only once.

    Args:
        hint: The type hint.
        enclosing: The aliases that are already being expanded, used to detect recursion. Empty by default.

    Raises:
        NameError: An alias uses a name that is not defined yet.
    """
    origin = get_origin(hint) or hint
    arguments = tuple(expand_aliases(argument, enclosing) for argument in get_args(hint))
    if _is_expandable(origin) and origin not in enclosing:
        value = expand_aliases(origin.__value__, (*enclosing, origin))
        return _substitute(value, dict(zip(origin.__type_params__, arguments, strict=False)))
    if arguments == get_args(hint):
        return hint
    return origin[arguments]


def _is_expandable(hint: Any) -> bool:
    """Return whether a hint is an alias that takes exactly one argument for each type parameter."""
    return isinstance(hint, TypeAliasType) and all(isinstance(each, TypeVar) for each in hint.__type_params__)


def _substitute(hint: Any, arguments: dict[Any, Any]) -> Any:
    """Replace the type variables in a hint with the given type arguments."""
    for variable, argument in arguments.items():
        if hint is variable:
            return argument
    if arguments and get_origin(hint) is not None and hint.__parameters__:
        return hint[tuple(arguments.get(variable, variable) for variable in hint.__parameters__)]
    return hint
