"""Tell a stop in a rollout from any other. A pod's preStop hook, or deploy/upgrade.sh, leaves a mark in the container before SIGTERM."""

import os
import tempfile
from pathlib import Path
from typing import Final

MARK: Final = "roost-rollout"  # in the temporary folder


def take_rollout_mark() -> bool:
    """Remove the mark, and return whether this user had left one."""
    try:
        mark = Path(tempfile.gettempdir(), MARK)
        if mark.lstat().st_uid != os.geteuid():
            return False
        mark.unlink()
    except OSError:
        return False
    return True
