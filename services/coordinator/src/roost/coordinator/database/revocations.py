"""Remember the keys that have been revoked, so that no restore brings one back. Each function runs within a transaction."""

from collections.abc import Iterable

from sqlalchemy import Connection, select

from roost.cluster.config_entries import KEY, ConfigEntry
from roost.cluster.lineage import UNKNOWN
from roost.coordinator.admin.stored import Stored
from roost.coordinator.database.schema import ENTRIES, REVOKED_KEYS
from roost.infra.config.key_history import key_digest


def revoked_digests(connection: Connection) -> set[str]:
    """Return the `key_digest` of every revoked key, in hexadecimal."""
    return set(connection.scalars(select(REVOKED_KEYS.c.digest)))


def remember(connection: Connection, key: ConfigEntry) -> None:
    """Record that a key has been revoked."""
    digest = key_digest(key).hex()
    connection.execute(REVOKED_KEYS.delete().where(REVOKED_KEYS.c.digest == digest))
    connection.execute(REVOKED_KEYS.insert(), {"digest": digest})


def revoke_again(connection: Connection, digests: set[str], backup_identity: str, earlier: Iterable[Stored]) -> list[str]:
    """Remove the revoked keys from a backup that has just been restored, and return their names.

    `digests` are the revocations of the replaced database. Releases before 0.7.0 kept none, so its `earlier` states are compared too.
    """
    keys = [ConfigEntry(**row) for row in connection.execute(select(ENTRIES).where(ENTRIES.c.kind == KEY)).mappings()]
    revoked = set(digests)
    for stored in earlier:
        if stored.lineage.identity == backup_identity != UNKNOWN:
            revoked.update(key_digest(key).hex() for key in keys if _has_lost(stored, key))
    if added := revoked - revoked_digests(connection):
        connection.execute(REVOKED_KEYS.insert(), [{"digest": digest} for digest in sorted(added)])
    names = sorted(key.name for key in keys if key_digest(key).hex() in revoked)
    for name in names:
        connection.execute(ENTRIES.delete().where(ENTRIES.c.kind == KEY, ENTRIES.c.name == name))
    return names


def _has_lost(stored: Stored, key: ConfigEntry) -> bool:
    """Return whether a state of the key's own database comes after the key was written, and lacks it."""
    if stored.revision < key.revision or (KEY, key.name) in stored.unreadable:
        return False
    present = stored.entries.get((KEY, key.name))
    return present is None or key_digest(present) != key_digest(key)
