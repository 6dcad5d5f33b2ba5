"""Settings for development and production. The web server, the workers and their child processes all load them."""

import os
from pathlib import Path

import sentry_sdk

from fogactors.contrib.sentry import FogactorsIntegration

DEBUG = "SECRET_KEY" not in os.environ
SECRET_KEY = os.environ.get("SECRET_KEY", "insecure-development-key")
ALLOWED_HOSTS = os.environ.get("ALLOWED_HOSTS", "localhost,127.0.0.1").split(",")

INSTALLED_APPS = ["fogactors.contrib.django", "books"]
MIDDLEWARE = ["django.middleware.csrf.CsrfViewMiddleware"]
ROOT_URLCONF = "mysite.urls"
TEMPLATES = [{"BACKEND": "django.template.backends.django.DjangoTemplates", "APP_DIRS": True}]
DEFAULT_AUTO_FIELD = "django.db.models.BigAutoField"

if "PGDATABASE" in os.environ:  # The driver reads PGHOST, PGPORT, PGUSER and PGPASSWORD itself.
    DATABASES = {
        "default": {
            "ENGINE": "django.db.backends.postgresql",
            "NAME": os.environ["PGDATABASE"],
            "CONN_MAX_AGE": 600,
            "CONN_HEALTH_CHECKS": True,
        }
    }
else:
    DATABASES = {
        "default": {
            "ENGINE": "django.db.backends.sqlite3",
            "NAME": Path(__file__).parents[1] / "db.sqlite3",
            "OPTIONS": {"transaction_mode": "IMMEDIATE"},  # Concurrent tasks wait for each other instead of failing.
        }
    }

# The SDK sends nothing unless SENTRY_DSN is set.
sentry_sdk.init(integrations=[FogactorsIntegration()])
