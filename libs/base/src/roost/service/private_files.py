"""Files that hold secrets: private keys, tokens, the keys of gossip. One that every user of the machine can read is refused.

The owner's group may read them: so Kubernetes hands secrets to a process that is not root (`fsGroup`). On a read-only mount nobody here can
change a mode, and whoever mounted it has chosen who sees it: the secrets of Docker and Kubernetes are readable by all there, and taken.
"""

from __future__ import annotations

import os
import stat
from pathlib import Path

from roost.service.process.startup import CannotStart


def check_private(path: Path, what: str) -> None:
    """Raises CannotStart if others can read the file; `what` names it. Raises OSError."""
    if path.stat().st_mode & stat.S_IROTH and not os.statvfs(path).f_flag & os.ST_RDONLY:
        raise CannotStart(f"{what} {path} can be read by others: chmod o= {path}")
