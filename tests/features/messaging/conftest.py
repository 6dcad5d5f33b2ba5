from tests.support.backend import open_backend

__all__ = ["open_backend"]  # fixtures
