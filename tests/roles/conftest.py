from tests.tasks.conftest import forget

__all__ = ["forget"]
