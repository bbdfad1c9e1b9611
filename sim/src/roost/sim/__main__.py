"""Deprecated: `python -m roost.sim` runs `roost simulate`."""

import runpy
import warnings

if __name__ == "__main__":
    warnings.warn("`python -m roost.sim` is deprecated; use `roost simulate`", DeprecationWarning, stacklevel=1)
    runpy.run_module("roost.cli.simulate", run_name="__main__")  # by name: this package must not import the command line
