"""The Celery application for the worker of Celery's integration tests, and a pytest plugin for those tests.

The tests normally start a worker inside their own process. This plugin makes them use an external one.
"""

import os
from contextlib import nullcontext
from functools import partial

import redis
from celery.contrib.testing import worker
from celery.contrib.testing.app import TestApp

# The tests and their tasks expect a Redis without a password.
redis.StrictRedis = partial(lambda url, **_: redis.Redis.from_url(url, socket_timeout=None), os.environ["TEST_BACKEND"])


def create_app():
    from t.integration.tasks import ClassBasedAutoRetryTask

    config = {"result_extended": True, "imports": ["t.integration.tasks"], "worker_concurrency": 2}
    app = TestApp(config=config, broker=os.environ["TEST_BROKER"], backend=os.environ["TEST_BACKEND"])
    app.register_task(ClassBasedAutoRetryTask())
    return app


def pytest_configure(config):
    config.addinivalue_line("markers", "flaky: ignored, so that no test runs twice")
    worker.start_worker = lambda *args, **options: nullcontext()


if "PYTEST_ADDOPTS" not in os.environ:
    app = create_app()
