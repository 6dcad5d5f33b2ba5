from tests.store.conftest import harness, other, store
from tests.tasks.conftest import forget

__all__ = ["forget", "harness", "other", "store"]  # fixtures
