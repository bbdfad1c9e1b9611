"""Deprecated: `python -m roost.client.cli` runs `roost`."""

import runpy
import warnings

if __name__ == "__main__":
    warnings.warn("`python -m roost.client.cli` is deprecated; use `roost`", DeprecationWarning, stacklevel=1)
    runpy.run_module("roost.cli", run_name="__main__")  # by name: this package must not import the command line
