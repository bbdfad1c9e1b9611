"""Reopen stdin, stdout and stderr if the launcher closed them (`>&-`, cron, some supervisors)."""

import os
import sys


def reopen_closed_streams() -> None:
    """Point closed standard streams at /dev/null.

    Otherwise new sockets would reuse their descriptors and receive printed output, and Python would leave `sys.stdout` as None.
    """
    for number in (0, 1, 2):
        try:
            os.fstat(number)
        except OSError:
            os.set_inheritable(os.open(os.devnull, os.O_RDWR), True)  # `open` takes the lowest free descriptor
    sys.stdin = sys.stdin or open(0, encoding="utf-8", closefd=False)  # noqa: SIM115 - they live as long as the process
    sys.stdout = sys.stdout or open(1, "w", encoding="utf-8", closefd=False)  # noqa: SIM115
    sys.stderr = sys.stderr or open(2, "w", encoding="utf-8", closefd=False)  # noqa: SIM115
