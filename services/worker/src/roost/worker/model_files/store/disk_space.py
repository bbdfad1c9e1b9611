"""Keep the fetched files within the disk budget, and leave free space on the disk."""

import shutil
from collections.abc import Callable
from pathlib import Path
from typing import Final

from roost.cluster.sizes import format_size
from roost.worker.model_files.fetch_job import FetchAborted
from roost.worker.model_files.store.inventory import make_space

MIN_FREE_BYTES: Final = 64 * 1000 * 1000  # disk space to leave free


class DiskSpace:
    """The disk budget of a models folder. A `budget_bytes` of 0 is no limit. Files in `kept` are never removed."""

    def __init__(self, models_dir: Path, budget_bytes: int) -> None:
        self.budget_bytes = budget_bytes
        self.kept: frozenset[Path] = frozenset()
        self.make_space: Callable[[int], bool] = lambda _: False  # see `UnnamedFiles`; only a worker knows all the models
        self._models_dir = models_dir

    def evict_for(self, size_bytes: int) -> None:
        """Remove least recently used files that are not in use, until `size_bytes` more fit in the budget. Raises FetchAborted, OSError."""
        if self.budget_bytes:
            make_space(self._models_dir, self.budget_bytes, size_bytes, self.kept)

    def reserve(self, size_bytes: int) -> None:
        """Make space for `size_bytes` more within the disk budget. Raises FetchAborted if the budget or the disk is too small."""
        self.evict_for(size_bytes)
        self.make_space(size_bytes)
        if (free := shutil.disk_usage(self._models_dir).free) < size_bytes + MIN_FREE_BYTES:
            why = f"{self._models_dir} needs {format_size(size_bytes + MIN_FREE_BYTES)} free but has {format_size(free)}"
            raise FetchAborted(f"{why}; free space (`roost models prune`) or set models_dir")
