"""Decide whether a database may take the place of the one that a process last used.

Each database has a random identity, and a revision that only grows. A restore or an operator's consent gives it a new identity, and lists
the ones that it replaces. So a mistyped location, an empty volume and an older copy are all refused, and none can revive a revoked key.
"""

from collections.abc import Iterable
from typing import Final, NamedTuple

UNKNOWN: Final = ""  # the identity in what release 0.2.0 stored or sends
MAX_REPLACED: Final = 200
MAX_REVISION: Final = 2**62  # only a faulty peer claims more


class Lineage(NamedTuple):
    """A database at one revision. `replaces` has the most recent identity first, and `since` is the revision of that step.

    A follower's copy `has_diverged` if it has a change that the database has lost, and whose revision that has used again.
    """

    identity: str = UNKNOWN
    revision: int = 0
    replaces: tuple[str, ...] = ()
    since: int = 0
    has_diverged: bool = False

    def continues(self, last: Lineage) -> bool:
        """Return whether a process that has used `last` may use this database."""
        if last.revision == 0 or last.identity in self.replaces:
            return True
        return self._may_be(last) and self.revision >= last.revision and not last.has_diverged

    def includes(self, last: Lineage) -> bool:
        """Return whether it continues `last`, and `last` was not written to after this database had taken its place.

        A coordinator demands this. Workers and gateways do not, so that they follow a restore after the coordinator's disk was lost.
        """
        return self.continues(last) and (last.identity not in self.replaces or last.revision < self.since)

    def is_older_copy_of(self, last: Lineage) -> bool:
        """Return whether this database seems to be `last`, without its latest changes."""
        return self._may_be(last) and not self.continues(last)

    def succeeded_by(self, identity: str, others: Iterable[Lineage]) -> Lineage:
        """Return this database under a new `identity`, which replaces its present one and those of `others`."""
        lineages = [self, *others]
        replaced = [UNKNOWN, *(each.identity for each in lineages), *(older for each in lineages for older in each.replaces)]
        revision = max(each.revision for each in lineages if each.revision < MAX_REVISION) + 1  # a revision is never used twice
        return Lineage(identity, revision, tuple(dict.fromkeys(replaced))[:MAX_REPLACED], revision)

    def _may_be(self, other: Lineage) -> bool:
        return self.identity == other.identity or UNKNOWN in (self.identity, other.identity)

    def __str__(self) -> str:
        changes = " with other changes" if self.has_diverged else ""
        return f"database {self.identity or 'without an identity'} at revision {self.revision}{changes}"
