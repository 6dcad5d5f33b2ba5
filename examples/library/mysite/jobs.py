"""The site's service, and the entry point for workers: `fogactors worker mysite.jobs:jobs`."""

import os

from fogactors import Service

os.environ.setdefault("DJANGO_SETTINGS_MODULE", "mysite.settings")
jobs = Service("library")
