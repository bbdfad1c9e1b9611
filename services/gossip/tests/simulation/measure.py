"""Measure the protocol in virtual time, without encoding: `python -m services.gossip.tests.simulation.measure crash --nodes 100`.

Each measurement prints one line of JSON. Node clocks differ slightly, and datagrams take 0.2-2 ms by default.
"""

import argparse
import json
import random
import sys
import time
from collections.abc import Callable, Sequence
from dataclasses import replace

from roost.gossip.protocol.config import LAN, Address, StateParameters, SwimParameters
from roost.gossip.protocol.events import ColdChanged, MemberChanged, MemberTransition
from roost.gossip.protocol.membership.suspicion import minimum_timeout_s
from roost.gossip.protocol.messages import Packet, Status, StreamMessage
from roost.gossip.protocol.rng import sample
from roost.gossip.protocol.state.hot_state import TICK_S, Load

from .cluster import Cluster, Host
from .network import NetworkConditions
from .run import objects

D = Packet | StreamMessage
Row = dict[str, object]
_LAN_CONDITIONS = NetworkConditions(delay_s=0.0002, jitter_s=0.0018)
_RESTART_S = 1.0  # typical restart time
_NO_STATE = StateParameters(is_enabled=False)


def formed(seed: int, nodes: int, *, swim: SwimParameters = LAN, state: StateParameters | None = None, warm_s: float = 8.0) -> Cluster[D]:
    """Build a fully joined cluster. Members are inserted directly, because cluster formation is not being measured."""
    cluster = Cluster(random.Random(seed), objects, swim=swim, state=state or StateParameters())
    cluster.network.conditions = _LAN_CONDITIONS
    cluster.is_keeping_events = False
    for i in range(nodes):
        host = cluster.add_host(f"node-{i}", (f"10.0.{i // 250}.{i % 250 + 1}", 7946), clock_offset_s=cluster.rng.uniform(0, 1000))
        cluster.boot(host, seeds=[])
    updates = [host.node.identity.alive() for host in cluster.running() if host.node is not None]
    for host in cluster.running():
        if host.node is not None:
            for update in updates:
                if update.name != host.name:
                    host.node.swim.receive_update(update, host.clock(0.0))
                    host.node.rumours.drop(update.name)
            while host.node.next_event() is not None:
                pass
    cluster.run_until(warm_s)
    return cluster


def publish_each_second(cluster: Cluster[D], until: float, times: int = 1) -> None:
    """Change every node's load this many times a second, at staggered moments."""

    def publish(host: Host[D]) -> None:
        if host.node is not None:
            load = Load(cluster.rng.randrange(1000), cluster.rng.randrange(8), cluster.rng.random())
            host.node.publish_load(load, host.clock(cluster.now))
            cluster.settle(host)
        if cluster.now < until:
            cluster.at(cluster.now + 1.0 / times, lambda: publish(host))

    for host in cluster.running():
        cluster.at(cluster.now + cluster.rng.random(), lambda host=host: publish(host))  # type: ignore[misc]


def quantile(values: Sequence[float], share: float) -> float:
    ordered = sorted(values)
    return round(ordered[min(len(ordered) - 1, int(share * len(ordered)))], 3) if ordered else -1.0


def mean(values: Sequence[float]) -> float:
    return round(sum(values) / len(values), 3)


def move(nodes: int, seconds: float, seed: int) -> Row:
    """Measure, over several clusters, how long until all nodes know a member that restarts after 1 s at another address."""
    everywhere: list[float] = []
    for trial in range(max(1, int(seconds))):
        cluster = formed(seed + trial, nodes, state=StateParameters() if nodes <= 100 else _NO_STATE, warm_s=1.5 + trial % 3)
        mover, contact = sample(cluster.running(), 2, cluster.rng)
        cluster.crash(mover)
        cluster.run_until(cluster.now + _RESTART_S)
        back_at, address = cluster.now, (f"10.9.0.{trial % 250 + 1}", 7946)
        cluster.move(mover, address)
        cluster.boot(mover, seeds=[contact.address])
        others = [host for host in cluster.running() if host is not mover]
        while not all(_has_at(host, mover.name, address) for host in others) and cluster.now < back_at + 120:
            cluster.run_until(cluster.now + 0.05)
        everywhere.append(cluster.now - back_at)
    return {
        "nodes": nodes,
        "trials": len(everywhere),
        "everywhere_mean_s": mean(everywhere),
        "everywhere_p50_s": quantile(everywhere, 0.5),
        "everywhere_max_s": quantile(everywhere, 1.0),
    }


def _has_at(host: Host[D], name: str, address: Address) -> bool:
    member = None if host.node is None else host.node.members.get(name)
    return member is not None and member.address == address and member.status is Status.ALIVE


def crash(nodes: int, seconds: float, seed: int, victims: int = 1) -> Row:
    """Measure, over several clusters, how long until crashed members are dead everywhere."""
    first: list[float] = []
    everywhere: list[float] = []
    suspected: list[float] = []
    suspected_everywhere: list[float] = []
    state_cost = StateParameters() if nodes <= 100 else _NO_STATE
    for trial in range(max(1, int(seconds))):
        cluster = formed(seed + trial, nodes, state=state_cost, warm_s=1.5 + trial % 3)
        crashed = sample(cluster.running(), victims, cluster.rng)
        deaths = _Deaths([victim.name for victim in crashed])
        cluster.watchers.append(deaths)
        crashed_at = cluster.now
        for victim in crashed:
            cluster.crash(victim)
        while len(deaths.dead) < (nodes - victims) * victims and cluster.now < crashed_at + 60:
            cluster.run_until(cluster.now + 0.25)
        suspected.append(max(min(at for (_, v), at in deaths.suspected.items() if v == victim.name) for victim in crashed) - crashed_at)
        suspected_everywhere.append(max(deaths.suspected.values()) - crashed_at)
        first.append(min(deaths.dead.values()) - crashed_at)
        everywhere.append(max(deaths.dead.values()) - crashed_at)
    minimum = minimum_timeout_s(LAN.suspicion_alpha, nodes, LAN.probe_interval_s)
    return {
        "nodes": nodes,
        "victims": victims,
        "trials": len(first),
        "min_suspicion_s": minimum,
        "bound_s": minimum + 1.6,
        "suspected_mean_s": mean(suspected),
        "suspected_max_s": quantile(suspected, 1.0),
        "suspected_everywhere_mean_s": mean(suspected_everywhere),
        "suspected_everywhere_max_s": quantile(suspected_everywhere, 1.0),
        "first_min_s": quantile(first, 0.0),
        "everywhere_mean_s": mean(everywhere),
        "everywhere_p50_s": quantile(everywhere, 0.5),
        "everywhere_max_s": quantile(everywhere, 1.0),
    }


class _Deaths:
    """The times at which each survivor suspected each victim and declared it dead, keyed by (survivor, victim)."""

    def __init__(self, victims: Sequence[str]) -> None:
        self._victims = victims
        self.suspected: dict[tuple[str, str], float] = {}
        self.dead: dict[tuple[str, str], float] = {}

    def observe(self, cluster: Cluster[D], host: Host[D]) -> None:
        if host.node is None:
            return
        for victim in self._victims:
            member = host.node.members.get(victim)
            if member is not None and member.status is not Status.ALIVE:
                self.suspected.setdefault((host.name, victim), cluster.now)
                if member.status is Status.DEAD:
                    self.dead.setdefault((host.name, victim), cluster.now)


def loss(nodes: int, seconds: float, seed: int) -> Row:
    """Count false suspicions and deaths at 10% packet loss, then again for a fifth of the time without the stream fallback."""
    row: Row = {"nodes": nodes, "seconds": seconds, "loss": 0.1}
    for label, has_streams, duration_s in (("", True, seconds), ("_without_streams", False, seconds / 5)):
        cluster = formed(seed, nodes, state=_NO_STATE)
        cluster.network.conditions = replace(_LAN_CONDITIONS, loss=0.1, has_streams=has_streams)
        counts = _count(cluster, duration_s)
        row[f"suspicions{label}"], row[f"declared_dead{label}"] = counts[MemberTransition.SUSPECTED], counts[MemberTransition.DIED]
    return row


def heavy_loss(nodes: int, seconds: float, seed: int) -> Row:
    """Count false suspicions and deaths with a third of packets lost for 1 minute, over several clusters."""
    suspicions = deaths = 0
    for trial in range(max(1, int(seconds))):
        cluster = formed(seed + trial, nodes)
        cluster.network.conditions = replace(_LAN_CONDITIONS, loss=0.33)
        publish_each_second(cluster, cluster.now + 60.0)
        counts = _count(cluster, 60.0)
        suspicions += counts[MemberTransition.SUSPECTED]
        deaths += counts[MemberTransition.DIED]
    return {"nodes": nodes, "trials": max(1, int(seconds)), "loss": 0.33, "suspicions": suspicions, "declared_dead": deaths}


def slow(nodes: int, seconds: float, seed: int) -> Row:
    """Count healthy members declared dead, with and without Lifeguard, when 10% of members repeatedly read 0.5-8 s late."""
    row: Row = {"nodes": nodes, "seconds": seconds, "slow": max(1, nodes // 10)}
    for is_enabled in (True, False):
        cluster = formed(seed, nodes, swim=replace(LAN, is_lifeguard_enabled=is_enabled), state=_NO_STATE)
        names = [f"node-{i}" for i in range(max(1, nodes // 10))]
        end = cluster.now + seconds

        def stumble(name: str, cluster: Cluster[D] = cluster, end: float = end) -> None:
            host = cluster.hosts[name]
            host.lag_s = 0.0 if host.lag_s or cluster.now > end else cluster.rng.uniform(0.5, 8.0)
            cluster.at(cluster.now + (cluster.rng.uniform(5.0, 20.0) if host.lag_s else 1.0), lambda: stumble(name))

        for name in names:
            stumble(name)
        counts = _count(cluster, seconds, healthy=set(cluster.hosts) - set(names))
        label = "lifeguard" if is_enabled else "plain"
        row[f"{label}_suspicions"], row[f"{label}_declared_dead"] = counts[MemberTransition.SUSPECTED], counts[MemberTransition.DIED]
    return row


def _count(cluster: Cluster[D], seconds: float, healthy: set[str] | None = None) -> dict[MemberTransition, int]:
    cluster.events.clear()
    cluster.is_keeping_events = True
    cluster.run_until(cluster.now + seconds)
    changes = [e for _, _, e in cluster.events if isinstance(e, MemberChanged) and (healthy is None or e.member.name in healthy)]
    return {transition: sum(change.transition is transition for change in changes) for transition in MemberTransition}


def change(nodes: int, seconds: float, seed: int) -> Row:
    """Measure how long one cold change takes to reach every node, while every node's load changes at 1 Hz."""
    cluster = formed(seed, nodes)
    end = cluster.now + 2.0 + seconds
    publish_each_second(cluster, end)
    cluster.run_until(cluster.now + 2.0)
    last: list[float] = []
    for trial in range(max(1, int(seconds / 1.5))):
        writer = cluster.rng.choice(cluster.running())
        if writer.node is None:
            continue
        cluster.events.clear()
        cluster.is_keeping_events = True
        begun = cluster.now
        writer.node.publish_keys({"model/x": str(trial).encode()}, writer.clock(cluster.now))
        cluster.settle(writer)
        cluster.run_until(cluster.now + 1.5)
        received_at = {name: at for at, name, e in cluster.events if isinstance(e, ColdChanged) and e.name == writer.name}
        last.append(max(received_at.values()) - begun if len(received_at) == nodes - 1 else 9.9)
    return {"nodes": nodes, "trials": len(last), "last_p50_s": quantile(last, 0.5), "last_max_s": round(max(last), 3)}


def staleness(nodes: int, seconds: float, seed: int) -> Row:
    """Every node's load changes at 1 Hz: the true age of the entries of all views, and the bytes it costs."""
    cluster = formed(seed, nodes, warm_s=0.5)
    end = cluster.now + 4.0 + seconds
    publish_each_second(cluster, end)
    cluster.run_until(cluster.now + 4.0)
    began = {h.node.identity.member_id: (h, h.node) for h in cluster.running() if h.node is not None}
    bytes_before = sum(node.counters["bytes_out"] for _, node in began.values())
    ages: list[float] = []
    errors: list[float] = []
    lacking = 0
    started, cpu = cluster.now, time.process_time()
    while cluster.now < end:
        cluster.run_until(cluster.now + 0.237)
        for observer, node in began.values():
            lacking += nodes - len(node.state.hot)
            for member_id, entry in node.state.hot.entries.items():
                if member_id != node.identity.member_id:
                    age = cluster.now - (entry.record.version - 1) * TICK_S  # nodes were created at virtual time 0
                    ages.append(age)
                    errors.append(abs(age - (node.state.hot.age_s(member_id, observer.clock(cluster.now)) or 0.0)))
    spent = sum(node.counters["bytes_out"] for _, node in began.values()) - bytes_before
    any_node = next(iter(began.values()))[1]
    return {
        "nodes": nodes, "seconds": round(cluster.now - started, 1), "age_p50_s": quantile(ages, 0.5), "age_p99_s": quantile(ages, 0.99),
        "age_max_s": round(max(ages), 3), "lacking": lacking, "age_error_p99_s": quantile(errors, 0.99),
        "bytes_per_s_a_node": round(spent / nodes / (cluster.now - started)), "pace": repr(any_node.rate_limiter),
        "cpu_ms_per_node_second": round(1000 * (time.process_time() - cpu) / nodes / (cluster.now - started), 2),
    }  # fmt: skip


def busy(nodes: int, seconds: float, seed: int) -> Row:
    """Measure how long a key takes to reach every node in a busy cluster.

    Each member's load changes 20 times a second and one of its keys 5 times, with 10% packet loss. Lost eager pushes are repaired only by
    gossip rounds, which share the byte budget with them.
    """
    cluster = formed(seed, nodes, warm_s=0.5)
    cluster.network.conditions = replace(_LAN_CONDITIONS, loss=0.1)
    publish_each_second(cluster, cluster.now + 4.0 + seconds + 5.0, times=20)

    def rewrite() -> None:
        host = cluster.rng.choice(cluster.running())
        if host.node is not None:
            host.node.publish_keys({"in use": cluster.rng.randbytes(40)}, host.clock(cluster.now))
            cluster.settle(host)
        cluster.at(cluster.now + 0.2 / nodes, rewrite)

    rewrite()
    cluster.run_until(cluster.now + 4.0)
    members = [(host, host.node) for host in cluster.running() if host.node is not None]
    started, sent, last = cluster.now, sum(node.counters["bytes_out"] for _, node in members), list[float]()
    while cluster.now < started + seconds:
        (host, writer), begun, key = cluster.rng.choice(members), cluster.now, f"model/{len(last)}"
        writer.publish_keys({key: b""}, host.clock(begun))
        cluster.settle(host)
        while cluster.now < begun + 5.0 and any(key not in node.keys_of(host.name) for _, node in members):
            cluster.run_until(cluster.now + 0.05)
        last.append(cluster.now - begun)
        cluster.run_until(max(cluster.now, begun + 1.0))
    sent = sum(node.counters["bytes_out"] for _, node in members) - sent
    return {
        "nodes": nodes, "trials": len(last), "last_p50_s": quantile(last, 0.5), "last_max_s": round(max(last), 3),
        "bytes_per_s_a_node": round(sent / nodes / (cluster.now - started)),
    }  # fmt: skip


MEASUREMENTS: dict[str, Callable[[int, float, int], Row]] = {
    "crash": crash,
    "move": move,
    "two_crashes": lambda nodes, seconds, seed: crash(nodes, seconds, seed, victims=2),
    "loss": loss,
    "heavy_loss": heavy_loss,
    "slow": slow,
    "change": change,
    "staleness": staleness,
    "busy": busy,
}


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("what", choices=sorted(MEASUREMENTS))
    parser.add_argument("--nodes", type=int, default=100)
    parser.add_argument("--seconds", type=float, default=6.0, help="virtual seconds (crash, two_crashes, move, heavy_loss: trials)")
    parser.add_argument("--seed", type=int, default=1)
    arguments = parser.parse_args()
    started = time.process_time()
    row = MEASUREMENTS[arguments.what](arguments.nodes, arguments.seconds, arguments.seed)
    cpu_s = round(time.process_time() - started, 1)
    sys.stdout.write(json.dumps({"measured": arguments.what, "seed": arguments.seed, **row, "cpu_s": cpu_s}) + "\n")
    return 0


if __name__ == "__main__":
    sys.exit(main())
