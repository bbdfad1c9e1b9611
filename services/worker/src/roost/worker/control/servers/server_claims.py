"""Elect the one worker that may load and unload models in a shared model server, such as Ollama.

A worker runs for election by publishing a claim, which the other workers poll.

1. A worker without a claim yields to any claim that it sees. If it sees none, it makes one.
2. A worker with a claim withdraws it when it sees one that outranks it.
3. A claim is confirmed once every peer has had the chance to see it and none has a better one.
4. An owner is replaced when it no longer claims the server, or when it is unreachable and the cluster has declared it dead.
"""

from collections.abc import Mapping
from collections.abc import Set as AbstractSet
from dataclasses import dataclass, replace
from typing import Final

CHECK_S: Final = 15.0
MIN_CHECK_S: Final = 1.0
SILENT_OWNER_CHECK_S: Final = 3.0
SAME_AGE_S: Final = 5.0  # above the error of a measured age, which is at most one call's deadline
LISTED_S: Final = 2.0  # how long a worker must have been in the cluster state before its peers can be expected to know it
UNCONTESTED_S: Final = 30.0  # a claim of this age counts as confirmed even if some peer is never reachable
UNLISTED_S: Final = 30.0  # a restarted scheduler lists all live workers again within this time


@dataclass(frozen=True, slots=True)
class WorkerClaim:
    """A worker's bid in the election of the one worker that controls a shared model server, such as Ollama.

    `made_at` is the time of the bid on the local monotonic clock. `since` is the same moment on the bidder's wall clock.
    """

    worker: str
    made_at: float
    since: float
    is_confirmed: bool = False

    def outranks(self, other: WorkerClaim) -> bool:
        """Return whether this worker's bid to control a shared model server beats `other`. Confirmed bids win, then older bids."""
        if self.is_confirmed != other.is_confirmed:
            return self.is_confirmed
        if abs(self.made_at - other.made_at) > SAME_AGE_S:
            return self.made_at < other.made_at
        return (self.since, self.worker) < (other.since, other.worker)


@dataclass(frozen=True, slots=True)
class PeerSurvey:
    """The result of asking the other workers which shared model servers, such as Ollama, they claim to control.

    - `claims`: for each peer that responded, its claims by server.
    - `live`, `dead`: the workers in the cluster state, including this one. Suspect workers count as live.
    """

    claims: Mapping[str, Mapping[str, WorkerClaim]]
    live: AbstractSet[str]
    dead: AbstractSet[str]


class OwnerElection:
    """One worker's view of the leader election that decides which worker controls a shared model server, such as Ollama.

    `owner` is the leader's name if that is another worker, else "". `claim` is this worker's candidacy, which the others poll.
    """

    def __init__(self, worker: str) -> None:
        self.owner = ""
        self.claim: WorkerClaim | None = None
        self._worker = worker
        self._listed_at: float | None = None  # when the current claim was first seen to be reachable through a scheduler
        self._unlisted_at: float | None = None  # when the owner was first found unreachable and missing from the cluster state
        self._is_owner_silent = False

    def update(self, server: str, survey: PeerSurvey | None, now: float, wall: float) -> None:
        """Run one round of the leader election that decides which worker controls the shared model server `server`.

        `survey` says which other workers are candidates. It is None if the list of workers was unavailable.
        """
        if self.claim is not None and now - self.claim.made_at >= UNCONTESTED_S:
            self.claim = replace(self.claim, is_confirmed=True)
        best = self.claim
        for claims in survey.claims.values() if survey else ():
            if (rival := claims.get(server)) is not None and (best is None or rival.outranks(best)):
                best = rival
        self._is_owner_silent = False
        if best is not None and best is not self.claim:
            self.owner, self.claim, self._listed_at, self._unlisted_at = best.worker, None, None, None
        elif self.claim is None:
            # The old owner stays in `owner` until the next check, so that of several waiting workers only one takes over.
            if not self.owner or (survey is not None and self._is_owner_gone(survey, now)):
                self.claim = WorkerClaim(self._worker, now, wall)
        elif survey is not None:
            self.owner = ""
            self._confirm(self.claim, survey, now)

    def _is_owner_gone(self, survey: PeerSurvey, now: float) -> bool:
        if self.owner in survey.claims or self.owner in survey.dead:
            return True
        self._is_owner_silent = True
        if self.owner in survey.live:
            self._unlisted_at = None
        elif self._unlisted_at is None:
            self._unlisted_at = now
        return self._unlisted_at is not None and now - self._unlisted_at >= UNLISTED_S

    def _confirm(self, claim: WorkerClaim, survey: PeerSurvey, now: float) -> None:
        if self._worker not in survey.live:
            self._listed_at = None
        elif self._listed_at is None:
            self._listed_at = now
        elif now - self._listed_at >= LISTED_S and survey.live <= {self._worker, *survey.claims}:
            self.claim = replace(claim, is_confirmed=True)

    def next_check_s(self, now: float) -> float:
        """Return the seconds until this worker next polls the other workers about who controls the shared model server."""
        if self.claim is not None and not self.claim.is_confirmed:
            return min(CHECK_S, max(MIN_CHECK_S, now - self.claim.made_at))
        return SILENT_OWNER_CHECK_S if self._is_owner_silent else CHECK_S
