"""Convert entries of the cluster's configuration to and from protobuf, and to JSON."""

from dataclasses import asdict
from typing import Any

from roost.cluster.config_entries import MODEL, ConfigEntry, ModelChange
from roost.cluster.lineage import Lineage
from roost.cluster.values import attributes
from roost.v1 import admin_pb2

_SCALARS = ("kind", "name", "settings_json", "details_json", "revision", "origin", "updated_at", "updated_by")


def entry_to_wire(entry: ConfigEntry) -> admin_pb2.ConfigEntry:
    """Encode an entry."""
    changes = [admin_pb2.ModelChange(model=entry.name, **asdict(each)) for each in entry.changes]
    return admin_pb2.ConfigEntry(**attributes(entry, *_SCALARS, "workers", "refusals", "standby"), changes=changes)


def entry_from_wire(wire: admin_pb2.ConfigEntry) -> ConfigEntry:
    """Decode an entry."""
    changes = tuple(change_from_wire(each, each.worker) for each in wire.changes)
    return ConfigEntry(
        **attributes(wire, *_SCALARS),
        workers=tuple(wire.workers),
        refusals=dict(wire.refusals),
        changes=changes,
        standby=tuple(wire.standby),
    )


def change_from_wire(wire: admin_pb2.ModelChange, worker: str) -> ModelChange:
    """Decode a worker's progress with a change."""
    return ModelChange(worker, wire.stage, wire.error, tuple(wire.previous))


def lineage_of(snapshot: admin_pb2.ConfigSnapshot) -> Lineage:
    """Return the database that a snapshot is from."""
    return Lineage(snapshot.database, snapshot.revision, tuple(snapshot.replaces))


def entry_json(entry: ConfigEntry) -> dict[str, Any]:
    """Return an entry as the CLI and the JSON routes show it."""
    changes = [{**asdict(each), "previous": list(each.previous)} for each in entry.changes]
    verdicts = {"workers": list(entry.workers), "refusals": dict(entry.refusals), "changes": changes, "standby": list(entry.standby)}
    fields = attributes(entry, "kind", "name", "settings", "details", "revision", "origin", "updated_at", "updated_by")
    return {**fields, **verdicts} if entry.kind == MODEL else fields
