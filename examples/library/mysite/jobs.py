"""The site's service, and the entry point for workers: `fogactors worker mysite.jobs:jobs`."""

import os

from fogactors import Service
from fogactors.contrib.django import Outbox

os.environ.setdefault("DJANGO_SETTINGS_MODULE", "mysite.settings")
jobs = Service("library")
outbox = Outbox(jobs)
