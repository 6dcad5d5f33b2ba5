from tests.store.conftest import harness, other, server, store
from tests.tasks.conftest import forget

__all__ = ["forget", "harness", "other", "server", "store"]  # fixtures
