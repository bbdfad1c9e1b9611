"""The three streams that every process is born with, where whoever started it has closed some (`>&-`, cron, some supervisors)."""

from __future__ import annotations

import os
import sys


def keep_standard_streams() -> None:
    """Those that are closed lead nowhere from now on.

    Their numbers would go to the next connections, and what is printed into those; and to Python they are None, on which nothing can print.
    """
    for number in (0, 1, 2):
        try:
            os.fstat(number)
        except OSError:
            os.set_inheritable(os.open(os.devnull, os.O_RDWR), True)  # which has the lowest number that is free
    sys.stdin = sys.stdin or open(0, encoding="utf-8", closefd=False)  # noqa: SIM115 - they live as long as the process
    sys.stdout = sys.stdout or open(1, "w", encoding="utf-8", closefd=False)  # noqa: SIM115
    sys.stderr = sys.stderr or open(2, "w", encoding="utf-8", closefd=False)  # noqa: SIM115
