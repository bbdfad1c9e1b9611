"""Reject world-readable secret files: private keys, tokens and gossip keys.

Group-readable files are allowed, because Kubernetes gives secrets to non-root processes that way (`fsGroup`). Files on read-only mounts are
always allowed: Docker and Kubernetes mount secrets world-readable, and the mode cannot be changed there.
"""

from __future__ import annotations

import os
import stat
from pathlib import Path

from roost.service.process.startup import CannotStart


def check_private(path: Path, what: str) -> None:
    """Raise CannotStart if the file is world-readable. `what` names the file in the message. Raises OSError."""
    if path.stat().st_mode & stat.S_IROTH and not os.statvfs(path).f_flag & os.ST_RDONLY:
        raise CannotStart(f"{what} {path} can be read by others: chmod o= {path}")
