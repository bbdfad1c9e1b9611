"""Invariants that hold under any network behaviour. Each checker inspects a host after every event and raises Violation."""

from roost.gossip.protocol.config import Address
from roost.gossip.protocol.membership.members import Member
from roost.gossip.protocol.membership.probing import MAX_EXTRA_PROBES
from roost.gossip.protocol.messages import HotRecord, Status
from roost.gossip.protocol.node import Node
from roost.gossip.protocol.state.cold_state import ColdState

from .cluster import Cluster, Host

Observer = tuple[str, int]  # a host's name and its boot count


class Violation(AssertionError):
    """An invariant does not hold."""


class EachMember:
    """Base of the checkers that follow each member in each observer's table."""

    def observe[D](self, cluster: Cluster[D], host: Host[D]) -> None:
        if host.node is not None:
            for member in host.node.members:
                self.check((host.name, host.boots), member, cluster.now)

    def check(self, observer: Observer, member: Member, now: float) -> None:
        raise NotImplementedError


class IncarnationsGrow(EachMember):
    """An observer's (epoch, incarnation) for a member never decreases."""

    def __init__(self) -> None:
        self._known: dict[tuple[Observer, str], tuple[int, int]] = {}

    def check(self, observer: Observer, member: Member, now: float) -> None:
        key, epoch_and_incarnation = (observer, member.name), (member.epoch, member.incarnation)
        if epoch_and_incarnation < self._known.get(key, epoch_and_incarnation):
            raise Violation(f"{now:.3f} {observer} saw {member.name} go back from {self._known[key]} to {epoch_and_incarnation}")
        self._known[key] = epoch_and_incarnation


class NoResurrection(EachMember):
    """A dead member returns only with a higher incarnation, and one that left only with a higher epoch, even after pruning."""

    def __init__(self) -> None:
        self._gone: dict[tuple[Observer, str], tuple[int, int, Status]] = {}

    def check(self, observer: Observer, member: Member, now: float) -> None:
        key = (observer, member.name)
        if member.is_gone:
            self._gone[key] = (member.epoch, member.incarnation, member.status)
            return
        was = self._gone.pop(key, None)
        if was is None:
            return
        epoch, incarnation, status = was
        has_right = member.epoch > epoch or (status is Status.DEAD and (member.epoch, member.incarnation) > (epoch, incarnation))
        if not has_right:
            raise Violation(f"{now:.3f} {observer} resurrected {member.peer()} that was {was}")


class OneStatePerIncarnation(EachMember):
    """Within one incarnation a member only goes from alive to suspect to dead. One epoch has the same address everywhere."""

    def __init__(self) -> None:
        self._status: dict[tuple[Observer, str], tuple[int, int, Status]] = {}
        self._addresses: dict[tuple[str, int], Address] = {}

    def check(self, observer: Observer, member: Member, now: float) -> None:
        key = (observer, member.name)
        was = self._status.get(key)
        if was is not None and was[:2] == (member.epoch, member.incarnation) and member.status < was[2]:
            raise Violation(f"{now:.3f} {observer} saw {member.peer()} go back from {was[2].name}")
        self._status[key] = (member.epoch, member.incarnation, member.status)
        address = self._addresses.setdefault((member.name, member.epoch), member.address)
        if address != member.address:
            raise Violation(f"{now:.3f} {observer} has {member.peer()} and others have it at {address}")


class SelfLiveness:
    """A running node considers itself alive and is not in its own table. No observer knows an epoch or incarnation ahead of its own."""

    def __init__(self) -> None:
        self._reached: dict[str, tuple[int, int]] = {}

    def observe[D](self, cluster: Cluster[D], host: Host[D]) -> None:
        node = host.node
        if node is None:
            return
        me = node.identity
        if node.members.get(me.name) is not None:
            raise Violation(f"{cluster.now:.3f} {me.name} has a row for itself")
        if not me.is_leaving and me.entry().status is not Status.ALIVE:
            raise Violation(f"{cluster.now:.3f} {me.name} runs and says it is {me.entry().status.name}")
        self._reached[me.name] = max(self._reached.get(me.name, (0, 0)), (me.epoch, me.incarnation))
        for member in node.members:
            if (member.epoch, member.incarnation) > self._reached.get(member.name, (0, 0)):
                raise Violation(f"{cluster.now:.3f} {me.name} knows {member.peer()}, which never was")


class Bounded:
    """Nothing outgrows its limit, and a suspicion runs for exactly the suspects."""

    def observe[D](self, cluster: Cluster[D], host: Host[D]) -> None:
        if host.node is not None:
            self.check(host.node, cluster.now)

    def check[D](self, node: Node[D], now: float) -> None:
        bounds, members = node.config.bounds, node.members
        accusers = node.config.swim.suspicion_alpha - 1  # the first, and those who confirm
        sizes = {
            "members": (len(members), bounds.members),
            "tombstones": (members.tombstones(), bounds.tombstones),
            "rumours": (len(node.rumours), min(bounds.rumours, accusers * (len(members) + members.tombstones() + 1))),
            "probes": (len(node.swim.probing.prober.probes), MAX_EXTRA_PROBES + 1),
            "relays": (len(node.swim.probing.prober.relays), bounds.relays),
            "outbox": (len(node.outbox), 0),  # settled
            "timers": (len(node.timers), 24 + bounds.relays + bounds.streams + len(members)),
            "hot records": (len(node.state.hot), members.reachable_count + 1),
            "cold states": (len(node.state.cold), members.reachable_count + 1),
            "ring": (len(node.swim.probing.prober.ring), members.reachable_count),
        }
        for what, (size, limit) in sizes.items():
            if size > limit:
                raise Violation(f"{now:.3f} {node}: {size} {what}, at most {limit} are allowed")
        suspects = sorted(member.name for member in members if member.status is Status.SUSPECT)
        if suspects != sorted(node.swim.suspicions):
            raise Violation(f"{now:.3f} {node}: suspects {suspects}, suspicions {sorted(node.swim.suspicions)}")


class TimersMoveOn:
    """After a node has been served, nothing is left that is due."""

    def observe[D](self, cluster: Cluster[D], host: Host[D]) -> None:
        if host.node is None or cluster.now < host.paused_until:
            return
        due = host.node.next_timer()
        if due is not None and due < host.clock(cluster.now) - 0.001:
            raise Violation(f"{cluster.now:.3f} {host.name} has a timer {host.clock(cluster.now) - due:.3f} s overdue")


class StateIsTheOwners:
    """Every replicated record and key was written by its owner. At the owner's version, a replica equals the owner."""

    def __init__(self) -> None:
        self._written: set[HotRecord] = set()
        self._member_ids: dict[int, ColdState] = {}

    def observe[D](self, cluster: Cluster[D], host: Host[D]) -> None:
        node = host.node
        if node is None:
            return
        own = node.state.hot.get(node.identity.member_id)
        if own is not None:
            self._written.add(own)
        self._member_ids[node.identity.member_id] = node.state.own_cold
        for entry in node.state.hot.entries.values():
            if entry.record not in self._written:
                raise Violation(f"{cluster.now:.3f} {host.name} holds {entry.record}, which nobody wrote")
        for member_id, replica in node.state.cold.items():
            self.check(replica, self._member_ids[member_id], cluster.now)

    def check(self, replica: ColdState, original: ColdState, now: float) -> None:
        if replica.version > original.version:
            raise Violation(f"{now:.3f} {replica} is ahead of its owner's {original}")
        if replica.version == original.version and replica.entries() != original.entries():
            raise Violation(f"{now:.3f} {replica} differs from its owner's {original}")


def disagreements[D](cluster: Cluster[D]) -> list[str]:
    """List the violations of convergence: each running node must see exactly the running nodes and their state."""
    running = {host.name: host for host in cluster.running()}
    return [problem for host in running.values() for problem in _disagreements_of(host, running)]


def _disagreements_of[D](host: Host[D], running: dict[str, Host[D]]) -> list[str]:
    node = host.node
    if node is None:
        return []
    problems: list[str] = []
    seen = {member.name: member for member in node.members if member.status is Status.ALIVE}
    suspects = [member.name for member in node.members if member.status is Status.SUSPECT]
    if suspects or seen.keys() != running.keys() - {host.name}:
        problems.append(f"{host.name} sees {sorted(seen)} alive and {suspects} suspect, not {sorted(running)}")
    for name, member in seen.items():
        other = running[name].node if name in running else None
        if other is None:
            continue
        if (member.epoch, member.incarnation) != (other.identity.epoch, other.identity.incarnation):
            problems.append(f"{host.name} knows {member.peer()} and it is {other.identity}")
        elif node.keys_of(name) != other.keys_of(name):
            problems.append(f"{host.name} has old keys of {name}")
        elif (hot := other.state.hot.get(other.identity.member_id)) is not None:
            held = node.state.hot.get(member.member_id)
            if held is None or held._replace(version=0) != hot._replace(version=0):
                problems.append(f"{host.name} has old load of {name}")
    return problems
