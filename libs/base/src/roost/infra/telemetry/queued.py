"""The gauge of waiting requests. Each process counts those that wait in it, so the sum over a cluster has each request once."""

import enum
from collections import Counter
from collections.abc import Iterable
from typing import NamedTuple

from prometheus_client import CollectorRegistry

from roost.infra.auth.tenants import OTHERS
from roost.infra.telemetry.collectors import SnapshotGauge
from roost.infra.telemetry.metrics import BoundedLabels


class WaitPlace(enum.Enum):
    """Where a request waits."""

    RETRY = "retry"  # at a gateway, between two attempts
    SCHEDULER = "scheduler"
    LOAD = "load"  # at a worker, as are the next two
    SLOT = "slot"
    KV_CACHE = "kv_cache"
    ENGINE = "engine"  # in the model server's own queue


class QueuedRequest(NamedTuple):
    """A request that waits. `tenant` is empty if it has none."""

    model: str
    tenant: str
    place: WaitPlace


class QueuedGauge:
    """Exports `roost_queued_requests`."""

    def __init__(self, registry: CollectorRegistry) -> None:
        text = "Requests that wait in this process, without background work. The sum over all processes has each once."
        self._gauge = SnapshotGauge("roost_queued_requests", text, ["model", "tenant", "place"], registry)
        self._models = BoundedLabels()
        self._tenants = BoundedLabels()

    def set(self, requests: Iterable[QueuedRequest]) -> None:
        """Export the requests that wait now."""
        counts = Counter[tuple[str, ...]]()
        for model, tenant, place in requests:
            counts[self._models.label_for(model), self._tenants.label_for(tenant or OTHERS), place.value] += 1
        self._gauge.set(counts)
