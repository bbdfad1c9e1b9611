"""Deprecated alias of `roost.lab.experiments.command`."""

import importlib
import sys

sys.modules[__name__] = importlib.import_module("roost.lab.experiments.command")  # by name: this package must not import the lab
