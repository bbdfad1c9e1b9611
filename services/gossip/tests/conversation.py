"""A few nodes on a lossless, instant network, with a test-controlled clock."""

import random

from roost.gossip.protocol.config import LAN, Address, Bounds, Config, StateParameters, SwimParameters
from roost.gossip.protocol.events import Event, MemberChanged, MemberTransition
from roost.gossip.protocol.messages import Alive, Frame, Packet, StreamMessage
from roost.gossip.protocol.node import Node
from roost.gossip.wire.codec import ObjectCodec

ObjectNode = Node[Packet | StreamMessage]
QUIET = StateParameters(is_enabled=False)


def address_of(name: str) -> Address:
    return (f"10.1.0.{sum(name.encode()) % 250 + 1}", 7946)


def make_node(
    name: str,
    *,
    now: float = 0.0,
    epoch: int = 10,
    address: Address | None = None,
    swim: SwimParameters = LAN,
    state: StateParameters = QUIET,
    bounds: Bounds | None = None,
    seed: int = 1,
) -> ObjectNode:
    bounds = bounds or Bounds()
    config = Config(name=name, address=address or address_of(name), epoch=epoch, swim=swim, state=state, bounds=bounds)
    return Node(config, random.Random(seed), codec=ObjectCodec(bounds), now=now)


def alive(name: str, *, epoch: int = 10, incarnation: int = 0, address: Address | None = None) -> Alive:
    return Alive(name, address or address_of(name), epoch, incarnation)


def deliver(node: ObjectNode, sender: str, *frames: Frame, now: float = 0.0, epoch: int = 10) -> None:
    """`node` receives a packet from `sender`."""
    node.receive_datagram(Packet(sender, epoch, frames), address_of(sender), now)


def sent(node: ObjectNode, now: float = 0.0) -> list[tuple[Address, Frame]]:
    """Return every frame that `node` sends now, with its destination."""
    frames: list[tuple[Address, Frame]] = []
    for datagram in node.datagrams_to_send(now):
        assert isinstance(datagram.data, Packet)
        frames += [(datagram.address, frame) for frame in datagram.data.frames]
    return frames


def events(node: ObjectNode) -> list[Event]:
    taken: list[Event] = []
    while (event := node.next_event()) is not None:
        taken.append(event)
    return taken


def transitions(node: ObjectNode) -> list[tuple[str, MemberTransition]]:
    return [(event.member.name, event.transition) for event in events(node) if isinstance(event, MemberChanged)]


def run_timers(node: ObjectNode, until: float) -> list[tuple[Address, Frame]]:
    """Fire every timer up to `until` at its due time, and return the frames sent."""
    frames: list[tuple[Address, Frame]] = []
    while (due := node.next_timer()) is not None and due <= until:
        node.handle_timer(due)
        frames += sent(node, due)
    return frames
