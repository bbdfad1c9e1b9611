"""The table of gossip cluster members, and the rule for applying status updates (Alive, Suspect, Dead, Left) to it.

An update applies only if it is newer than the known status, so updates may arrive in any order or twice. An update from after a member's
restart (a higher epoch) always wins. Otherwise Left is final, and SWIM's rule applies: the higher incarnation number wins, then the worse
status.

When the table is full, the member that died or left longest ago is evicted. If there is none, new members are rejected.
"""

import enum
import zlib
from collections.abc import Iterator
from dataclasses import dataclass

from roost.cluster.rng import Rng
from roost.gossip.protocol.config import Address, Bounds
from roost.gossip.protocol.messages import Alive, Dead, Left, MemberEntry, Status, StatusUpdate, Suspect
from roost.gossip.protocol.rng import sample

Precedence = tuple[int, bool, int, int]


class Recipients:
    """Maps addresses to member names, so that an encrypted packet can name its recipient and cannot be replayed to another member.

    Names are learned from membership messages and received packets. The latest name for an address wins. When the table is full, the least
    recently seen address is evicted.
    """

    def __init__(self, capacity: int) -> None:
        self._capacity = capacity
        self._names: dict[Address, str] = {}

    def learn(self, address: Address, name: str) -> None:
        """Record that member `name` is at `address`."""
        self._names.pop(address, None)
        if len(self._names) >= self._capacity:
            del self._names[next(iter(self._names))]
        self._names[address] = name

    def name_at(self, address: Address) -> str:
        """Return the name to put as the recipient on a packet to `address`. Return "" if unknown; any member accepts such a packet."""
        return self._names.get(address, "")


def precedence(epoch: int, incarnation: int, status: Status) -> Precedence:
    """Return the sort key that decides which of two gossiped status messages about one member wins; the higher key does."""
    if status is Status.LEFT:
        return (epoch, True, 0, Status.LEFT)
    return (epoch, False, incarnation, status)


STATUS_OF: dict[type[StatusUpdate], Status] = {Alive: Status.ALIVE, Suspect: Status.SUSPECT, Dead: Status.DEAD, Left: Status.LEFT}


def member_id_of(name: str, epoch: int) -> int:
    """Return the 32-bit ID that identifies a member in gossip packets: a hash of its name and `epoch`, which increases on each restart."""
    return zlib.crc32(epoch.to_bytes(8, "big"), zlib.crc32(name.encode()))


class UpdateResult(enum.Enum):
    """The outcome of applying a gossiped status message (Alive, Suspect, Dead or Left) to the member table."""

    STALE = "stale"  # older than or equal to what is known
    UNKNOWN = "unknown"  # a Suspect, Dead or Left update about an unknown member or epoch
    CONFLICT = "conflict"
    FULL = "full"
    JOINED = "joined"
    RESTARTED = "restarted"
    RECOVERED = "recovered"
    RENEWED = "renewed"  # an alive member raised its incarnation
    SUSPECTED = "suspected"
    DIED = "died"
    LEFT = "left"

    @property
    def is_change(self) -> bool:
        return self not in _UNCHANGED_RESULTS


_UNCHANGED_RESULTS = frozenset({UpdateResult.STALE, UpdateResult.UNKNOWN, UpdateResult.CONFLICT, UpdateResult.FULL})
_OUTCOME_OF_STATUS = {Status.SUSPECT: UpdateResult.SUSPECTED, Status.DEAD: UpdateResult.DIED, Status.LEFT: UpdateResult.LEFT}
_GONE = (Status.DEAD, Status.LEFT)


@dataclass(slots=True)
class Member:
    """What this node knows about one other gossip member. Only the `Members` table modifies it."""

    name: str
    address: Address
    epoch: int
    incarnation: int
    status: Status
    since: float
    member_id: int

    @property
    def precedence(self) -> Precedence:
        return precedence(self.epoch, self.incarnation, self.status)

    @property
    def is_gone(self) -> bool:
        return self.status in _GONE

    def peer(self) -> MemberEntry:
        return MemberEntry(self.name, self.address, self.epoch, self.incarnation, self.status)


class Members:
    """The table of all cluster members that this gossip node knows, except the node itself."""

    def __init__(self, bounds: Bounds, *, tombstone_s: float) -> None:
        self._bounds = bounds
        self._tombstone_s = tombstone_s
        self._members: dict[str, Member] = {}
        self._reachable: list[str] = []
        self._positions: dict[str, int] = {}
        self._gone: dict[str, None] = {}  # dead and left members, oldest first
        self._tombstones: dict[str, tuple[Precedence, float]] = {}  # name -> (precedence, expiry time)
        self._names_by_id: dict[int, str] = {}
        self.generation = 0  # incremented whenever `member_ids` may have changed
        self.recipients = Recipients(2 * bounds.members)  # a member that moves has two addresses for a while

    # --- reading ---

    def get(self, name: str) -> Member | None:
        return self._members.get(name)

    def __iter__(self) -> Iterator[Member]:
        return iter(self._members.values())

    def __len__(self) -> int:
        return len(self._members)

    @property
    def reachable_count(self) -> int:
        """The number of alive and suspect members."""
        return len(self._reachable)

    def reachable(self) -> Iterator[Member]:
        return (self._members[name] for name in self._reachable)

    def gone(self) -> Iterator[Member]:
        """Return the members that are dead or have left, oldest first."""
        return (self._members[name] for name in self._gone)

    @property
    def has_dead(self) -> bool:
        return any(member.status is Status.DEAD for member in self.gone())

    def dead(self) -> list[Member]:
        return [member for member in self.gone() if member.status is Status.DEAD]

    @property
    def member_ids(self) -> dict[int, str]:
        """The names of alive and suspect members, by the 32-bit ID that tags their gossiped state. Do not modify."""
        return self._names_by_id

    def tombstone(self, name: str) -> Precedence | None:
        """Look up a removed member's last status, so that stale gossip cannot add the member again. Return None if there is none.

        The result is a `precedence` sort key. A status update whose key is no higher is stale.
        """
        entry = self._tombstones.get(name)
        return None if entry is None else entry[0]

    def tombstones(self) -> int:
        return len(self._tombstones)

    def pick(self, count: int, rng: Rng) -> list[Member]:
        """Return up to `count` random reachable members."""
        return [self._members[name] for name in sample(self._reachable, count, rng)]

    # --- writing ---

    def apply(self, update: StatusUpdate, now: float) -> UpdateResult:
        """Apply a gossiped status message (Alive, Suspect, Dead or Left) to the table, if it supersedes the member's known status."""
        member = self._members.get(update.name)
        if member is None:
            return self._admit(update, now) if isinstance(update, Alive) else UpdateResult.UNKNOWN
        if isinstance(update, Alive) and update.address != member.address and update.epoch >= member.epoch and not member.is_gone:
            return UpdateResult.CONFLICT
        status = STATUS_OF[type(update)]
        if precedence(update.epoch, update.incarnation, status) <= member.precedence:
            return UpdateResult.STALE
        if update.epoch > member.epoch and not isinstance(update, Alive):
            return UpdateResult.UNKNOWN  # an unknown epoch, whose address may differ
        return self._change(member, update, status, now)

    def prune(self, now: float, *, dead_after_s: float, left_after_s: float) -> list[Member]:
        """Remove and return the members that died or left long ago. Each leaves a tombstone, so that stale gossip cannot add it again."""
        while self._tombstones and self._tombstones[oldest := next(iter(self._tombstones))][1] <= now:
            del self._tombstones[oldest]  # tombstones are in order of creation
        due = [m for m in self.gone() if now - m.since >= (left_after_s if m.status is Status.LEFT else dead_after_s)]
        for member in due:
            self._replace_with_tombstone(member, now)
        return due

    def _admit(self, update: Alive, now: float) -> UpdateResult:
        tombstone = self._tombstones.get(update.name)
        if tombstone is not None and precedence(update.epoch, update.incarnation, Status.ALIVE) <= tombstone[0]:
            return UpdateResult.STALE
        if len(self._members) >= self._bounds.members:
            longest_gone = next(iter(self._gone), None)
            if longest_gone is None:
                return UpdateResult.FULL
            self._replace_with_tombstone(self._members[longest_gone], now)
        self._tombstones.pop(update.name, None)
        member_id = member_id_of(update.name, update.epoch)
        member = Member(update.name, update.address, update.epoch, update.incarnation, Status.ALIVE, now, member_id)
        self._members[update.name] = member
        self.recipients.learn(update.address, update.name)
        self._add_to_indexes(member)
        return UpdateResult.JOINED

    def _change(self, member: Member, update: StatusUpdate, status: Status, now: float) -> UpdateResult:
        was = member.status
        is_new_epoch = update.epoch > member.epoch
        self._remove_from_indexes(member)
        if isinstance(update, Alive):
            if is_new_epoch or update.address != member.address:
                self.recipients.learn(update.address, update.name)
            member.address = update.address
            member.epoch = update.epoch
            member.member_id = member_id_of(update.name, update.epoch)
        member.incarnation = max(member.incarnation, update.incarnation) if status is Status.LEFT else update.incarnation
        if status is not was or is_new_epoch:
            member.since = now
        member.status = status
        self._add_to_indexes(member)
        if status is not Status.ALIVE:
            return _OUTCOME_OF_STATUS[status]
        if is_new_epoch:
            return UpdateResult.RESTARTED
        return UpdateResult.RENEWED if was is Status.ALIVE else UpdateResult.RECOVERED

    def _add_to_indexes(self, member: Member) -> None:
        self.generation += 1
        if member.is_gone:
            self._gone[member.name] = None
            return
        self._positions[member.name] = len(self._reachable)
        self._reachable.append(member.name)
        self._names_by_id.setdefault(member.member_id, member.name)

    def _remove_from_indexes(self, member: Member) -> None:
        if member.is_gone:
            self._gone.pop(member.name, None)
            return
        position = self._positions.pop(member.name)
        last = self._reachable.pop()
        if last != member.name:
            self._reachable[position] = last
            self._positions[last] = position
        if self._names_by_id.get(member.member_id) == member.name:
            del self._names_by_id[member.member_id]

    def _replace_with_tombstone(self, member: Member, now: float) -> None:
        self._remove_from_indexes(member)
        del self._members[member.name]
        self._tombstones.pop(member.name, None)
        if len(self._tombstones) >= self._bounds.tombstones:
            del self._tombstones[next(iter(self._tombstones))]
        self._tombstones[member.name] = (member.precedence, now + self._tombstone_s)

    def __repr__(self) -> str:
        return f"<Members {len(self._reachable)} reachable, {len(self._gone)} gone, {len(self._tombstones)} tombstones>"
