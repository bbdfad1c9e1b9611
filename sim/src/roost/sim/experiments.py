"""Deprecated: `python -m roost.sim.experiments` runs `roost experiment`."""

import runpy
import warnings

if __name__ == "__main__":
    warnings.warn("`python -m roost.sim.experiments` is deprecated; use `roost experiment`", DeprecationWarning, stacklevel=1)
    runpy.run_module("roost.lab.experiments", run_name="__main__")  # by name: this package must not import the command line
