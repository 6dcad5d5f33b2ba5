"""The application that `--celery` specifies. A worker process and its child processes import this module."""

import json
import os

from fogactors.contrib.celery import OPTIONS
from fogactors.contrib.celery.worker import Worker

worker = Worker(**json.loads(os.environ[OPTIONS]))
worker.start()
service, registry = worker.service, worker.service.registry
