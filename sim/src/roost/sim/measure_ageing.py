"""Measure how long gossip takes to spread an update and to detect a crash: `python -m roost.sim.measure_ageing 10 25 50`.

The arguments are cluster sizes. Each simulated node publishes an update once a second; then nodes crash one by one. The output is the
quantiles of both delays, for the tables in `roost.sim.planes.staleness`.
"""

import sys
from collections.abc import Sequence

from roost.gossip.protocol.events import Event, HotChanged, MemberChanged, MemberTransition
from roost.gossip.protocol.state.hot_state import Load
from roost.sim.event_queue import EventQueue
from roost.sim.planes.gossip import WARM_S
from roost.sim.planes.gossip_network import GossipNetwork
from roost.sim.planes.staleness import SHARES
from roost.sim.seeds import rng_for
from roost.sim.summary import quantile

MEASURED_S = 20.0
PERIOD_S = 1.0
CRASHES = 5


class DelayMeasurement:
    """Runs a simulated gossip cluster and records its propagation and failure detection delays."""

    def __init__(self, nodes: int, seed: int) -> None:
        self.event_queue = EventQueue()
        self.propagation_delays_s: list[float] = []
        self.detection_delays_s: list[float] = []
        self._rng = rng_for(seed, "measured loads")
        self._names = [f"node-{number}" for number in range(nodes)]
        self._numbers = {name: number for number, name in enumerate(self._names)}
        self._written_at = [0.0] * nodes
        self._latest_load = [[0] * nodes for _ in range(nodes)]  # [receiver][owner] -> the latest load received; loads count upwards
        self._load = [0] * nodes
        self._crashed_at: dict[str, float] = {}
        self.network = GossipNetwork(self.event_queue, self._names, seed, self._on_event)

    def run(self) -> None:
        self.network.form()
        for number in range(len(self._names)):
            self.event_queue.at(self._rng.random() * PERIOD_S, self._write, number)
        self.event_queue.run_until(WARM_S)
        self.propagation_delays_s.clear()
        self.event_queue.run_until(WARM_S + MEASURED_S)
        for number in range(CRASHES):
            self._crashed_at[self._names[number]] = self.event_queue.now
            self.network.crash(number)
            self.event_queue.run_until(self.event_queue.now + 5.0 + self._rng.random())

    def _write(self, number: int) -> None:
        node = self.network.nodes[number]
        if node is not None:
            self._load[number] += 1
            self._written_at[number] = self.event_queue.now
            node.publish_load(Load(queue_depth=self._load[number]), self.event_queue.now)
            self.network.flush(number)
            self.event_queue.at(self.event_queue.now + PERIOD_S, self._write, number)

    def _on_event(self, listener: int, event: Event) -> None:
        match event:
            case HotChanged(names):
                for name in names:
                    self._on_load_received(listener, self._numbers[name], name)
            case MemberChanged(MemberTransition.SUSPECTED, member) if member.name in self._crashed_at:
                self.detection_delays_s.append(self.event_queue.now - self._crashed_at[member.name])
            case _:
                pass

    def _on_load_received(self, listener: int, owner: int, name: str) -> None:
        node = self.network.nodes[listener]
        load = None if node is None else node.load_of(name, self.event_queue.now)
        if load is not None and self._latest_load[listener][owner] < load[0].queue_depth == self._load[owner]:
            self._latest_load[listener][owner] = load[0].queue_depth
            self.propagation_delays_s.append(self.event_queue.now - self._written_at[owner])


def main(sizes: Sequence[int]) -> None:
    for nodes in sizes:
        measurement = DelayMeasurement(nodes, seed=1)
        measurement.run()
        for what, values in (("propagation", measurement.propagation_delays_s), ("detection", measurement.detection_delays_s)):
            quantiles = ", ".join(f"{quantile(values, share):.4f}" for share in SHARES)
            sys.stdout.write(f"{what} {nodes}: ({quantiles}),  # {len(values)} values\n")


if __name__ == "__main__":
    main([int(size) for size in sys.argv[1:]] or [10, 25, 50])
