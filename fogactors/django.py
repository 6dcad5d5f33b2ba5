"""The former import path of `fogactors.contrib.django`, kept for existing applications."""

import sys
from importlib import import_module

sys.modules[__name__] = import_module("fogactors.contrib.django")
