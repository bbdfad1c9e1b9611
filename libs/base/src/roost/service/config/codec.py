"""Convert entries of the cluster's configuration to and from protobuf, and to JSON."""

from __future__ import annotations

from typing import Any

from roost.cluster.config_entries import MODEL, ConfigEntry
from roost.cluster.lineage import Lineage
from roost.cluster.values import attributes
from roost.v1 import admin_pb2

_SCALARS = ("kind", "name", "settings_json", "details_json", "revision", "origin", "updated_at", "updated_by")


def entry_to_wire(entry: ConfigEntry) -> admin_pb2.ConfigEntry:
    """Encode an entry."""
    return admin_pb2.ConfigEntry(**attributes(entry, *_SCALARS), workers=entry.workers, refusals=entry.refusals)


def entry_from_wire(wire: admin_pb2.ConfigEntry) -> ConfigEntry:
    """Decode an entry."""
    return ConfigEntry(**attributes(wire, *_SCALARS), workers=tuple(wire.workers), refusals=dict(wire.refusals))


def lineage_of(snapshot: admin_pb2.ConfigSnapshot) -> Lineage:
    """Return the database that a snapshot is from."""
    return Lineage(snapshot.database, snapshot.revision, tuple(snapshot.replaces))


def entry_json(entry: ConfigEntry) -> dict[str, Any]:
    """Return an entry as the CLI and the JSON routes show it."""
    verdicts = {"workers": list(entry.workers), "refusals": dict(entry.refusals)} if entry.kind == MODEL else {}
    return {**attributes(entry, "kind", "name", "settings", "details", "revision", "origin", "updated_at", "updated_by"), **verdicts}
