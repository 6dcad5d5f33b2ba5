from pathlib import Path

import pytest

from tests.upgrade.releases import RELEASES, install_release


@pytest.fixture(scope="session", params=RELEASES)
def old_python(request: pytest.FixtureRequest) -> Path:
    return install_release(request.param)
