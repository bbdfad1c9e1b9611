"""The last users of a replica's name as text, until they take `roost.cluster.replica`."""

from typing import Any, cast

from roost.cluster.replica import MAX_REPLICAS_PER_WORKER, MAX_REPLICATED_NAME, Replica

__all__ = ["MAX_REPLICAS_PER_WORKER", "MAX_REPLICATED_NAME", "replica_name"]


def replica_name(model: str, number: int) -> Any:  # noqa: ANN401
    """Return a `Replica`."""
    return cast("Any", Replica(model, number))
