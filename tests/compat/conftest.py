from tests.integration.conftest import services, shared_services
from tests.support.backend import open_backend

__all__ = ["open_backend", "services", "shared_services"]  # fixtures
