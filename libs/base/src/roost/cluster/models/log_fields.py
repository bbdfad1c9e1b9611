"""Name a replica in a log."""

from roost.cluster.models.replica_names import split_replica


def log_fields(name: str) -> dict[str, object]:
    """Return the field `model`, and `replica` for any but the first."""
    model, number = split_replica(name)
    return {"model": model, "replica": number} if number > 1 else {"model": model}
