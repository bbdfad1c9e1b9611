"""Startup errors caused by settings, files or ports. Each prints one line and exits with code 2."""

import sys
from collections.abc import Iterable
from typing import NoReturn

EXIT_CANNOT_START = 2


class CannotStart(Exception):
    """The process cannot start until its environment changes. The message is one line that names the cause and the fix."""


class PortTaken(CannotStart):
    """The address cannot be bound."""

    def __init__(self, address: str, why: str) -> None:
        super().__init__(f"cannot listen on {address}: {why}")
        self.address = address
        self.why = why


def python_module(module: str, *arguments: str) -> list[str]:
    """Return the command line that runs a module with this interpreter.

    `-P` keeps the working directory off `sys.path`, so that a local `logging.py` cannot shadow the standard library.
    """
    return [sys.executable, "-P", "-m", module, *arguments]


def refuse_to_start(lines: Iterable[str]) -> NoReturn:
    """Print each line to stderr and exit with code 2."""
    for line in lines:
        sys.stderr.write(f"{' '.join(line.split())}\n")
    sys.exit(EXIT_CANNOT_START)
