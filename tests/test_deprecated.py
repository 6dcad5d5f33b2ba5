"""Former names of the public API."""

from importlib import import_module

import pytest

from fogactors.deprecated import RENAMED


@pytest.mark.parametrize(("old", "new"), RENAMED.items())
def test_deprecated_name_resolves_and_warns_at_call_site(old, new):
    path, _, name = old.rpartition(".")
    module = import_module(path)
    with pytest.warns(DeprecationWarning, match=new) as caught:
        assert getattr(module, name) is getattr(module, new)
    assert [warning.filename for warning in caught] == [__file__]


@pytest.mark.parametrize("path", ["fogactors", "fogactors.errors"])
def test_unknown_name_is_not_resolved(path):
    assert not hasattr(import_module(path), "Unknown")
