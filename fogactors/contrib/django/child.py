"""Set up Django in a child process, which imports this module before it runs a task."""

from fogactors.contrib.django.startup import setup_child

setup_child()
