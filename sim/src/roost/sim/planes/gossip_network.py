"""Run real gossip nodes (`roost.gossip.protocol`) on a simulated network in virtual time.

Datagrams take 0.2 to 2 ms, and stream messages take twice that. After each input to a node, its output is collected and scheduled.
"""

import math
from collections.abc import Callable, Sequence
from dataclasses import replace
from random import Random

from roost.gossip.protocol.config import Address, Config, StateParameters
from roost.gossip.protocol.events import Datagram, Event, StreamRequest
from roost.gossip.protocol.messages import Packet, StreamMessage
from roost.gossip.protocol.node import Node
from roost.gossip.wire.codec import ObjectCodec
from roost.sim.event_queue import EventQueue
from roost.sim.seeds import rng_for

SimMessage = Packet | StreamMessage
SimNode = Node[SimMessage]
NetworkEventListener = Callable[[int, Event], None]

FASTEST_S = 0.0002
SPREAD_S = 0.0018
REFUSED_S = 0.001  # time until a connection to a dead node is refused

EPOCH_STEP = 1_000  # epoch increase per restart; leaves space for the protocol to raise an epoch itself


def address_of(number: int) -> Address:
    """Return a unique made-up address for a node."""
    return (f"10.{number // 62_500}.{number // 250 % 250}.{number % 250 + 1}", 7946)


def _slower_parameters(interval_s: float) -> StateParameters:
    """Return gossip settings under which a node exchanges or publishes state at most once every `interval_s`."""
    usual = StateParameters()
    return replace(
        usual,
        interval_s=interval_s,
        max_interval_s=max(interval_s, usual.max_interval_s),
        min_publish_s=max(interval_s, usual.min_publish_s),
        publish_ahead_s=0.0,
        heartbeat_s=max(interval_s, usual.heartbeat_s),
    )


class GossipNetwork:
    """A simulated network of gossip nodes, addressed by index. `on_event` is called with each node's events.

    `interval_s` is the time between gossip rounds. A node also publishes its worker's load at most that often. 0.0 uses the production
    defaults.
    """

    def __init__(
        self, event_queue: EventQueue, names: Sequence[str], seed: int, on_event: NetworkEventListener, *, interval_s: float = 0.0
    ) -> None:
        self._state = _slower_parameters(interval_s) if interval_s else StateParameters()
        self.nodes: list[SimNode | None] = [None] * len(names)
        self.partitioned: set[int] = set()  # partitioned nodes, which reach only each other
        self.event_queue = event_queue
        self._names = names
        self._seed = seed
        self._on_event = on_event
        self._rng = rng_for(seed, "gossip network")
        self._starts = [0] * len(names)
        self._wakes_at = [math.inf] * len(names)  # each node's current wake-up time; wake-ups for other times are ignored
        self._numbers = {address_of(number): number for number in range(len(names))}

    # --- lifecycle ---

    def form(self) -> None:
        """Start all simulated gossip nodes so that they already know each other, skipping the join protocol."""
        for number in range(len(self._names)):
            self.boot(number, [])
        announcements = [(number, node.identity.alive()) for number, node in enumerate(self.nodes) if node is not None]
        for own, node in enumerate(self.nodes):
            if node is None:
                continue
            for number, alive in announcements:
                if number != own:
                    node.swim.receive_update(alive, self.event_queue.now)
                    node.rumours.drop(alive.name)
            self.flush(own)

    def boot(self, number: int, seeds: Sequence[int]) -> None:
        """Start or restart gossip node `number`, and join it to the cluster through the nodes in `seeds`."""
        self._starts[number] += 1
        start_count = self._starts[number]
        config = Config(state=self._state, name=self._names[number], address=address_of(number), epoch=start_count * EPOCH_STEP)
        rng: Random = rng_for(self._seed, f"node {number} life {start_count}")
        node = Node(config, rng, codec=ObjectCodec(config.bounds), now=self.event_queue.now)
        self.nodes[number] = node
        node.join([address_of(seed) for seed in seeds], self.event_queue.now)
        self.flush(number)

    def crash(self, number: int) -> None:
        self.nodes[number] = None
        self._wakes_at[number] = math.inf

    def reaches(self, one: int, other: int) -> bool:
        """Return whether two simulated nodes can reach each other, meaning that no network partition separates them."""
        return (one in self.partitioned) is (other in self.partitioned)

    # --- driving a node ---------------------------------------------------------------------------

    def flush(self, number: int) -> None:
        """Send a simulated gossip node's pending messages, deliver its events, and schedule its next timer."""
        node = self.nodes[number]
        if node is None:
            return
        now = self.event_queue.now
        for datagram in node.datagrams_to_send(now):
            self._send(number, datagram)
        for request in node.stream_requests(now):
            _Exchange(self, number, node, request)
        while (event := node.next_event()) is not None:
            self._on_event(number, event)
        due = node.next_timer()
        if due is not None and due < self._wakes_at[number]:
            self._wakes_at[number] = due
            self.event_queue.at(due, self._wake, (number, due))

    def _wake(self, wakeup: tuple[int, float]) -> None:
        """Run a simulated gossip node's due timers, unless the node has crashed or this wake-up was rescheduled."""
        number, due = wakeup
        node = self.nodes[number]
        if node is None or self._wakes_at[number] != due:
            return
        self._wakes_at[number] = math.inf
        node.handle_timer(self.event_queue.now)
        self.flush(number)

    def _send(self, source: int, datagram: Datagram[SimMessage]) -> None:
        target = self._numbers.get(datagram.address)
        if target is not None and self.reaches(source, target):
            self.event_queue.at(self.event_queue.now + self.delay_s(), self._arrive, (source, target, datagram.data))

    def _arrive(self, sent: tuple[int, int, SimMessage]) -> None:
        source, target, data = sent
        node = self.nodes[target]
        if node is not None:
            node.receive_datagram(data, address_of(source), self.event_queue.now)
            self.flush(target)

    def delay_s(self) -> float:
        return FASTEST_S + SPREAD_S * self._rng.random()

    def number_at(self, address: Address) -> int | None:
        return self._numbers.get(address)


class _Exchange:
    """One simulated TCP exchange, which ends exactly once with a response or a failure."""

    def __init__(self, network: GossipNetwork, source: int, node: SimNode, request: StreamRequest[SimMessage]) -> None:
        self._network = network
        self._source = source
        self._node = node
        self._request = request
        self._is_over = False
        event_queue, target = network.event_queue, network.number_at(request.address)
        event_queue.at(event_queue.now + request.timeout_s, self._fail, None)
        if target is not None and network.reaches(source, target):
            event_queue.at(event_queue.now + 2 * network.delay_s(), self._deliver_request, target)

    def _deliver_request(self, target: int) -> None:
        network, event_queue = self._network, self._network.event_queue
        other = network.nodes[target]
        if other is None:
            event_queue.at(event_queue.now + REFUSED_S, self._fail, None)
            return
        reply = other.receive_stream(self._request.data, event_queue.now)
        network.flush(target)
        if reply is not None and network.reaches(self._source, target):
            event_queue.at(event_queue.now + 2 * network.delay_s(), self._deliver_response, reply)

    def _deliver_response(self, reply: SimMessage) -> None:
        if self._try_finish():
            self._node.receive_stream_reply(self._request.request, reply, self._network.event_queue.now)
            self._network.flush(self._source)

    def _fail(self, _: None) -> None:
        if self._try_finish():
            self._node.stream_failed(self._request.request)
            self._network.flush(self._source)

    def _try_finish(self) -> bool:
        """End this simulated TCP request, and return whether its result should be delivered to the node that sent it.

        Return False if the request had already ended, or if that node has crashed.
        """
        was_over, self._is_over = self._is_over, True
        return not was_over and self._network.nodes[self._source] is self._node
