from pathlib import Path

import pytest

from tests.upgrade.releases import install_old_release


@pytest.fixture(scope="session")
def old_python() -> Path:
    return install_old_release()
