"""Remember the keys that were revoked, so that no database brings one back. No IO.

That also shows that a database has been rolled back, even after new writes have taken its revision past the old one.
"""

import hashlib
from collections.abc import Iterable, Sequence
from typing import Final

from roost.cluster import config_entries
from roost.cluster.config_entries import KEY
from roost.v1.admin_pb2 import ConfigEntry

MAX_REVOKED: Final = 10_000  # the latest ones are remembered


class KeyHistory:
    """The keys in a follower's copy of the configuration, and the digests of those that have been `revoked` before."""

    def __init__(self, entries: Sequence[ConfigEntry] = (), revoked: Iterable[bytes] = ()) -> None:
        self.revoked = list(dict.fromkeys(revoked))[-MAX_REVOKED:]
        self._revisions = _revisions_in(entries)

    def followed_by(self, entries: Sequence[ConfigEntry]) -> KeyHistory:
        """Return the history after the same database's next snapshot."""
        kept = _revisions_in(entries)
        return KeyHistory(entries, [*self.revoked, *(digest for digest in self._revisions if digest not in kept)])

    def replaced_by(self, entries: Sequence[ConfigEntry]) -> KeyHistory:
        """Return the history after another database's snapshot. A key that this lacks was not revoked, and may come back."""
        return KeyHistory(entries, self.revoked)

    @property
    def revived(self) -> set[bytes]:
        """The digests of the revoked keys that the copy has again, since a restore."""
        return self._revisions.keys() & self.revoked

    def without_revoked(self, entries: Sequence[ConfigEntry]) -> Sequence[ConfigEntry]:
        """Return the entries of the copy that may be used."""
        if not (revived := self.revived):
            return entries
        return [each for each in entries if each.kind != KEY or key_digest(each) not in revived]

    def is_undone_by(self, entries: Sequence[ConfigEntry], revision: int) -> bool:
        """Return whether a snapshot brings back a key, or a key's settings, that the copy at `revision` no longer has."""
        offered = _revisions_in(entries)
        if not (offered.keys() - self._revisions.keys()).isdisjoint(self.revoked):
            return True
        older = {digest: written for digest, written in offered.items() if 0 < written <= revision}
        return any(self._revisions.get(digest) not in (0, written) for digest, written in older.items())


def _revisions_in(entries: Sequence[ConfigEntry]) -> dict[bytes, int]:
    """Return the revision of each key's last change, or 0 if the coordinator gives none, by its digest."""
    return {key_digest(each): each.revision for each in entries if each.kind == KEY}


def key_digest(key: ConfigEntry | config_entries.ConfigEntry) -> bytes:
    """Return a digest that an edit of a key keeps, and that a new key of the same name does not have."""
    return hashlib.blake2b(f"{key.name} {key.details_json}".encode(), digest_size=16).digest()
