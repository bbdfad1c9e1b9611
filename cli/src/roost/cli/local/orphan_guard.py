"""Kill the processes that `roost up` leaves behind if it crashes or gets SIGKILL.

Runs as a separate process and uses only the standard library. Reads "+GROUP" and "-GROUP" lines from stdin as process groups start and
exit. At EOF, sends the remaining groups SIGTERM, then SIGKILL.
"""

import os
import signal
import sys
import time

TERM_GRACE_S = 3.0  # between SIGTERM and SIGKILL
POLL_S = 0.05


def signal_group(group: int, number: int) -> bool:
    """Send a signal to a process group. Return False if the group is gone or cannot be signalled."""
    try:
        os.killpg(group, number)
    except ProcessLookupError, PermissionError:
        return False
    return True


def terminate_groups(groups: set[int]) -> None:
    """Send SIGTERM to all groups, then SIGKILL to those still alive after the grace period."""
    left = {group for group in groups if signal_group(group, signal.SIGTERM)}
    deadline = time.monotonic() + TERM_GRACE_S
    while left and time.monotonic() < deadline:
        time.sleep(POLL_S)
        left = {group for group in left if signal_group(group, 0)}
    for group in left:
        signal_group(group, signal.SIGKILL)


def main() -> None:
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, signal.SIG_IGN)  # exit only at EOF on stdin
    groups: set[int] = set()
    for line in sys.stdin:
        group = int(line[1:])
        if line.startswith("+"):
            groups.add(group)
        else:
            groups.discard(group)
    terminate_groups(groups)


if __name__ == "__main__":
    main()
