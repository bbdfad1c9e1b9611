"""Deprecated alias: the scheduler's driver is in `roost.scheduler`."""

import sys
from importlib import import_module

shell = sys.modules[f"{__name__}.shell"] = import_module("roost.scheduler.shell")  # by name, because imports must not point up
