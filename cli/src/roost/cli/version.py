"""Output of `roost --version`."""

import os
import sys
from importlib.util import find_spec
lazy from importlib.metadata import version  # slow fallback for a package installed as an archive


def version_line() -> str:
    """Return the installed version, and whether the core modules are compiled (`make compiled`)."""
    core = find_spec("roost.scheduler.placer")
    is_compiled = core is not None and core.origin is not None and not core.origin.endswith(".py")
    return f"roost {_version()}{' with compiled cores' if is_compiled else ''}"


def _version() -> str:
    """Read the version from the name of the .dist-info folder, which is much faster than importlib.metadata."""
    begin, end = "roost_serving-", ".dist-info"
    for folder in filter(os.path.isdir, sys.path):
        with os.scandir(folder) as found:
            names = [each.name for each in found if each.name.startswith(begin) and each.name.endswith(end)]
        if names:
            return names[0][len(begin) : -len(end)]
    return version("roost-serving")
