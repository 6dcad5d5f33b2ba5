from tests.store.conftest import harness, store

__all__ = ["harness", "store"]  # fixtures
