"""Test `Service` tasks in a Django project, on each supported Django version."""

from __future__ import annotations

from pathlib import Path

import anyio
import pytest

from tests.contrib.django.django_environments import Project
from tests.services import PostgreSQL

pytestmark = [pytest.mark.system, pytest.mark.asyncio]

SETTINGS = """
SECRET_KEY = "test"
INSTALLED_APPS = ["django.contrib.contenttypes", "fogactors.contrib.django"]
CACHES = {"default": {"BACKEND": "checks.Cache"}}
default = {"ENGINE": "django.db.backends.postgresql", "NAME": "postgres"}
mirror = {**default, "TEST": {"MIRROR": "default"}}
DATABASES = {
    "default": default,
    "persistent": {**mirror, "CONN_MAX_AGE": None},
    "checked": {**mirror, "CONN_MAX_AGE": None, "CONN_HEALTH_CHECKS": True},
    "manual": {**mirror, "AUTOCOMMIT": False},
    "serializable": {**mirror, "OPTIONS": {"options": "-c default_transaction_isolation=serializable"}},
    "pooled": {**mirror, "OPTIONS": {"pool": {"min_size": 1, "max_size": 1, "timeout": 20}}},
}
"""
# This project does not mention the integration, and never calls `django.setup()`.
UNCONFIGURED = {
    "mysite/settings.py": """
import os, sys
if os.environ.get("TARGET") == "mysite.jobs":
    assert "mysite.jobs" in sys.modules, "the worker's module must be imported before the settings"
INSTALLED_APPS = ["django.contrib.contenttypes", "shop"]
ROOT_URLCONF = "mysite.urls"
DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "db.sqlite3"}}
""",
    "mysite/jobs.py": """
import os
from fogactors import Service
os.environ.setdefault("DJANGO_SETTINGS_MODULE", "mysite.settings")
jobs = Service("mysite")
""",
    "mysite/urls.py": "import shop.views\nimport only_on_web_servers",
    "shop/tasks.py": """
from mysite.jobs import jobs
from django.contrib.contenttypes.models import ContentType
from django.db import connection
@jobs.task
def break_connection() -> None:
    connection.cursor().execute("SELECT 1")
    connection.connection.close()
@jobs.task(process=True)
def use_model() -> str:
    return ContentType.__name__
""",
    "shop/views.py": "from mysite.jobs import jobs\n@jobs.rpc\ndef in_views() -> str: return 'called'",
    "shop/exports.py": "from mysite.jobs import jobs\n@jobs.task\ndef export() -> str: return 'exported'",
    "script.py": "from mysite.jobs import jobs\n@jobs.task\ndef outside() -> None: ...",
    "client.py": """
from mysite.jobs import jobs
import django
django.setup()
from asgiref.sync import async_to_sync, sync_to_async
import script
from shop import exports, tasks, views
for _ in range(10):
    jobs.blocking.submit(tasks.break_connection).result(30)
print(jobs.blocking.submit(tasks.use_model).result(30))
print(jobs.blocking.call(views.in_views))
async def async_view():
    return await sync_to_async(jobs.blocking.submit)(exports.export)
print(async_to_sync(async_view)().result(30))
print(jobs.blocking.submit(script.outside).outcome(30).error.type)
""",
}


@pytest.mark.services
async def test_connections_and_outbox(django_python: Path, postgresql: PostgreSQL, tmp_path: Path):
    with Project(django_python, tmp_path, DJANGO_SETTINGS_MODULE="settings", **postgresql.variables()) as project:
        checks = await anyio.Path(__file__).with_name("django_service_site.py").read_text()
        project.write({"settings.py": SETTINGS, "checks.py": checks})
        await project.run("-m", "django", "test", "checks", "--keepdb", FOGACTORS_URL="memory://")


@pytest.mark.parametrize("target", ["mysite.jobs", "shop.tasks"])
async def test_worker_sets_up_django_and_finds_tasks(django_python: Path, target: str, tmp_path: Path):
    with Project(django_python, tmp_path, FOGACTORS_CONSOLE__PORT="0", FOGACTORS_TASKS__UNKNOWN_FOR_S="0") as project:
        project.write(UNCONFIGURED)
        up = project.start("-m", "fogactors", "up", "--memory", f"{target}:jobs", TARGET=target)
        await up.line("worker-mysite is up", timeout=90)
        assert (await project.run("client.py")).split() == ["ContentType", "called", "exported", "UnknownTask"]
        assert "only_on_web_servers" in up.err


@pytest.mark.slow
async def test_outbox_rejects_a_commit_to_an_in_memory_test_database(django_python: Path, tmp_path: Path):
    settings = """
SECRET_KEY = "test"
INSTALLED_APPS = ["fogactors.contrib.django"]
DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "db.sqlite3"}}
"""
    checks = """
from django.test import TransactionTestCase
from fogactors import Service
from fogactors.contrib.django import Outbox
from fogactors.errors import ConfigError
jobs = Service("checks")
outbox = Outbox(jobs)
@jobs.task
def notify() -> None: ...
class InMemory(TransactionTestCase):
    def test_commit(self):
        with self.assertRaisesMessage(ConfigError, "file path"):
            outbox.submit(notify.call())
"""
    with Project(django_python, tmp_path, DJANGO_SETTINGS_MODULE="settings") as project:
        project.write({"settings.py": settings, "checks.py": checks})
        await project.run("-m", "django", "test", "checks")
