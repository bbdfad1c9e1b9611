"""A snapshot of a `ClusterView`, with all state that affects its behaviour."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass

from roost.cluster.models.known_models import SharedCatalogue
from roost.cluster.tracking.worker_entry import WorkerEntry
from roost.cluster.worker_state import CatalogueModel


@dataclass(frozen=True, slots=True)
class ViewSnapshot:
    """A saved `ClusterView`. Sequences keep the view's order, because it breaks ties. Times are in seconds.

    `own` is the view's catalogue, `shared` the workers' catalogues, and `seen` the entries derived from resident models. `alive` and `dead`
    list worker names, longest silent first.
    """

    dead_after_s: float
    forget_after_s: float
    max_workers: int
    own: tuple[CatalogueModel, ...]
    shared: tuple[SharedCatalogue, ...]
    seen: tuple[CatalogueModel, ...]
    entries: tuple[WorkerEntry, ...]
    alive: tuple[str, ...]
    dead: tuple[str, ...]
    now: float
    advanced_at: float
    silence_counts_from: float
    settle_s: float
    settled_at: float
    version: int

    def resident_on(self) -> Mapping[str, int]:
        """Count, for each model, the workers that report it as loading or ready."""
        return Counter(name for entry in self.entries for name in entry.state.models)
