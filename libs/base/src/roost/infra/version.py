"""The installed version of Roost, and how servers tell it to their callers."""

from functools import cache
from importlib.metadata import PackageNotFoundError, version
from typing import Final

VERSION_KEY: Final = "roost-version"  # in the trailing metadata of every response to a gRPC health check
FIRST_VERSION: Final = "0.1.0"  # of the releases that do not send it


@cache
def installed_version() -> str:
    try:
        return version("roost-serving")
    except PackageNotFoundError:  # run from a source tree that was not installed
        return "unknown"
