"""Bound the cardinality of metric labels whose values come from users."""

from functools import cache
from typing import Final

from prometheus_client.metrics import MetricWrapperBase

MAX_LABELS: Final = 256
OTHER: Final = "other"


def cache_children(*metrics: MetricWrapperBase) -> None:
    """Speed up these metrics' `labels()` with a dict cache, avoiding validation and locking. Their series must never be removed."""
    for metric in metrics:
        vars(metric)["labels"] = cache(metric.labels)


class BoundedLabels:
    """Bounds a metric label's cardinality: the first MAX_LABELS values (such as tenant names) are kept, and later ones become `other`."""

    def __init__(self) -> None:
        self._known: set[str] = set()

    def label_for(self, name: str) -> str:
        """Return `name` for use as a metric label value, or `other` if MAX_LABELS different names came before it."""
        if name in self._known:
            return name
        if len(self._known) < MAX_LABELS:
            self._known.add(name)
            return name
        return OTHER
