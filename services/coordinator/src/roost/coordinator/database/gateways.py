"""Remember which gateways have been connected, for the next leader. Each function runs within a transaction."""

from collections.abc import Mapping

from sqlalchemy import Connection, select

from roost.coordinator.database.schema import GATEWAYS


def last_seen(connection: Connection) -> dict[str, tuple[int, float]]:
    """Return each gateway's revision and the Unix time at which it was last connected, by name."""
    return {row.name: (row.revision, row.seen_at) for row in connection.execute(select(GATEWAYS))}


def remember(connection: Connection, revisions: Mapping[str, int], now: float, forget_before: float) -> None:
    """Record that these gateways are connected."""
    connection.execute(GATEWAYS.delete().where(GATEWAYS.c.name.in_(revisions) | (GATEWAYS.c.seen_at < forget_before)))
    connection.execute(GATEWAYS.insert(), [{"name": name, "revision": revision, "seen_at": now} for name, revision in revisions.items()])
