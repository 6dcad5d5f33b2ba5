"""RabbitMQ versions for tests that start a broker. All but the selected version are `slow`."""

import pytest

from tests.services.releases import RABBITMQ, version_here

__all__ = ["EACH_VERSION"]

EACH_VERSION = [each if each == version_here() else pytest.param(each, marks=pytest.mark.slow) for each in RABBITMQ]
