"""The components shared by a gossip node's two layers: SWIM membership and replication of worker state."""

from collections.abc import Callable, Container
from dataclasses import dataclass

from roost.cluster.rng import Rng
from roost.cluster.values import value
from roost.gossip.protocol.config import MAX_EPOCH, Address, Config
from roost.gossip.protocol.counters import Counters
from roost.gossip.protocol.events import Event
from roost.gossip.protocol.membership.members import Members, member_id_of
from roost.gossip.protocol.membership.rumours import Rumours
from roost.gossip.protocol.messages import Alive, Frame, Left, MemberEntry, Status
from roost.gossip.protocol.streams import Streams
from roost.gossip.protocol.timers import Timers

MAX_INCARNATION = 2**32 - 1


@value
class FrameBatch:
    """The gossip messages (frames) that go into one UDP datagram, and their total size."""

    address: Address
    frames: tuple[Frame, ...]
    size_bytes: int


class Outbox:
    """Queues outgoing gossip messages (frames) and packs them into UDP datagrams, by destination.

    Membership updates are piggybacked in the space that is left. At most `capacity` frames are queued; further frames are dropped.
    """

    def __init__(
        self, *, payload_bytes: int, capacity: int, frame_size: Callable[[Frame], int], rumours: Rumours, counters: Counters
    ) -> None:
        self.payload_bytes = payload_bytes
        self._capacity = capacity
        self.frame_size = frame_size
        self._rumours = rumours
        self._counters = counters
        self._waiting: dict[Address, list[Frame]] = {}
        self._count = 0

    def put(self, address: Address, *frames: Frame) -> None:
        """Queue gossip messages for `address`. If `frames` is empty, only the pending membership updates are sent there."""
        if self._count + len(frames) > self._capacity:
            self._counters.count("outbox_full")
            return
        self._waiting.setdefault(address, []).extend(frames)
        self._count += len(frames)

    @property
    def is_empty(self) -> bool:
        """Whether no packets are queued."""
        return not self._waiting

    def flush(self, rumour_limit: int, silent: Container[Address] = ()) -> list[FrameBatch]:
        """Pack all queued frames into datagrams and return them, with membership updates piggybacked.

        Each update is retransmitted `rumour_limit` times. Sends to the unresponsive addresses in `silent` do not count towards that limit.
        """
        waiting, self._waiting, self._count = self._waiting, {}, 0
        batches: list[FrameBatch] = []
        has_rumours = len(self._rumours) > 0
        for address, frames in waiting.items():
            if not has_rumours and 0 < (size := sum(map(self.frame_size, frames))) <= self.payload_bytes:  # the common case
                batches.append(FrameBatch(address, tuple(frames), size))
            else:
                batches += self._pack(address, frames, rumour_limit, is_silent=address in silent)
        return batches

    def _pack(self, address: Address, frames: list[Frame], rumour_limit: int, *, is_silent: bool) -> list[FrameBatch]:
        batches: list[FrameBatch] = []
        current: list[Frame] = []
        left = self.payload_bytes
        for frame in frames:
            size = self.frame_size(frame)
            if size > self.payload_bytes:
                self._counters.count("frame_too_large")
                continue
            if size > left:
                batches.append(self._finish_batch(address, current, left, rumour_limit, is_silent=is_silent))
                current, left = [], self.payload_bytes
            current.append(frame)
            left -= size
        last = self._finish_batch(address, current, left, rumour_limit, is_silent=is_silent)
        return [*batches, last] if last.frames else batches

    def _finish_batch(self, address: Address, frames: list[Frame], left: int, rumour_limit: int, *, is_silent: bool) -> FrameBatch:
        rumours = self._rumours.take(left, rumour_limit, is_silent=is_silent)
        size = self.payload_bytes - left + sum(map(self.frame_size, rumours))
        return FrameBatch(address, (*frames, *rumours), size)

    def __len__(self) -> int:
        return self._count


class Identity:
    """How this gossip node identifies itself to its peers.

    `epoch` increases when the node restarts. SWIM's `incarnation` increases when the node refutes a report that it has failed. `member_id`
    is a 32-bit hash of the name and the epoch.
    """

    def __init__(self, name: str, address: Address, epoch: int) -> None:
        self.name = name
        self.address = address
        self.epoch = epoch
        self.incarnation = 0
        self.member_id = member_id_of(name, epoch)
        self.is_leaving = False
        self.has_left = False

    def raise_incarnation(self, incarnation: int) -> None:
        """Raise this node's SWIM incarnation number above its current value and `incarnation`, to refute a report that it has failed."""
        self.incarnation = min(MAX_INCARNATION, max(self.incarnation, incarnation) + 1)

    def start_epoch(self, epoch: int) -> None:
        """Switch to a new epoch (the number that identifies one run of this node), so that peers treat the node as restarted."""
        self.epoch = min(MAX_EPOCH, epoch)
        self.incarnation = 0
        self.member_id = member_id_of(self.name, self.epoch)

    def alive(self) -> Alive:
        return Alive(self.name, self.address, self.epoch, self.incarnation)

    def left(self) -> Left:
        return Left(self.name, self.epoch, self.incarnation)

    def entry(self) -> MemberEntry:
        status = Status.LEFT if self.is_leaving else Status.ALIVE
        return MemberEntry(self.name, self.address, self.epoch, self.incarnation, status)

    def __repr__(self) -> str:
        return f"<{self.name} e{self.epoch} i{self.incarnation}{' leaving' if self.is_leaving else ''}>"


@dataclass(frozen=True, slots=True)
class NodeContext:
    """The components that a gossip node's membership and state replication layers share. Created and owned by `Node`."""

    config: Config
    rng: Rng
    identity: Identity
    members: Members
    timers: Timers
    outbox: Outbox
    streams: Streams
    counters: Counters
    emit: Callable[[Event], None]
