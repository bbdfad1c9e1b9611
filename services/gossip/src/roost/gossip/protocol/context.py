"""The components that a node's membership and state layers share."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

from roost.gossip.protocol.config import Config
from roost.gossip.protocol.counters import Counters
from roost.gossip.protocol.events import Event
from roost.gossip.protocol.identity import Identity
from roost.gossip.protocol.membership.members import Members
from roost.gossip.protocol.outbox import Outbox
from roost.gossip.protocol.rng import GossipRng
from roost.gossip.protocol.streams import Streams
from roost.gossip.protocol.timers import Timers


@dataclass(frozen=True, slots=True)
class NodeContext:
    """Shared components, created and owned by `Node`."""

    config: Config
    rng: GossipRng
    identity: Identity
    members: Members
    timers: Timers
    outbox: Outbox
    streams: Streams
    counters: Counters
    emit: Callable[[Event], None]
