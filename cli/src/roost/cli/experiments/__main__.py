"""Deprecated: `python -m roost.cli.experiments` runs `roost experiment`."""

import runpy

if __name__ == "__main__":
    runpy.run_module("roost.lab.experiments", run_name="__main__")
