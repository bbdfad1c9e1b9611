"""SWIM membership (Das, Gupta, Motivala 2002) with the Lifeguard extensions, following HashiCorp memberlist.

`Members` decides whether a gossiped status message applies. This module handles the consequences: suspicions, local health and broadcasts.
A suspicion and its timer exist for exactly the members whose status is SUSPECT.
"""

from collections.abc import Callable

from roost.gossip.protocol.config import Address
from roost.gossip.protocol.context import NodeContext
from roost.gossip.protocol.events import LeaveCompleted, MemberChanged, MemberTransition, NameConflict
from roost.gossip.protocol.membership.contenders import Contenders
from roost.gossip.protocol.membership.members import UpdateResult
from roost.gossip.protocol.membership.probe import LocalHealth
from roost.gossip.protocol.membership.probing import Probing, StateLayer
from roost.gossip.protocol.membership.rumours import Rumours, retransmissions
from roost.gossip.protocol.membership.suspicion import Suspicion, expected_confirmations, minimum_timeout_s
from roost.gossip.protocol.messages import Alive, Dead, Left, StatusUpdate, Suspect
from roost.gossip.protocol.rng import jittered, sample
from roost.gossip.protocol.timers import TimerKey

GOSSIP: TimerKey = ("gossip", 0)
PRUNE: TimerKey = ("prune", 0)
LEAVE: TimerKey = ("leave", 0)
RESEED: TimerKey = ("reseed", 0)

_PRUNE_INTERVAL_S = 1.0
_MAX_HEALTHY_SCORE = 1  # the health score after one failed probe without helpers; above it, this node's own probes are unreliable
_TRANSITION_OF = {UpdateResult[each.name]: each for each in MemberTransition}


class Swim:
    """The SWIM membership protocol of one gossip node: tracks which members are alive, and spreads changes to its peers."""

    def __init__(self, context: NodeContext, rumours: Rumours, state: StateLayer, raise_epoch: Callable[[int, float], None]) -> None:
        self._context = context
        self._swim = context.config.swim
        self._me = context.identity
        self._members = context.members
        self._timers = context.timers
        self._outbox = context.outbox
        self._state = state
        self._raise_epoch = raise_epoch
        self.rumours = rumours
        self.health = LocalHealth(self._swim.max_health_score if self._swim.is_lifeguard_enabled else 0)
        self.probing = Probing(context, state, self.health, self.receive_update, self._confirm_holder)
        self.suspicions: dict[str, Suspicion] = {}
        self.contenders = Contenders(context.config.bounds.conflicts)
        self._conflicts: dict[tuple[str, Address], None] = {}

    def start(self, now: float) -> None:
        rng = self._context.rng
        self.probing.start(now)
        self._timers.set(GOSSIP, now + rng.random() * self._swim.gossip_interval_s)
        self._timers.set(PRUNE, now + _PRUNE_INTERVAL_S)

    @property
    def cluster_size(self) -> int:
        """The number of alive and suspect members, including this node."""
        return self._members.reachable_count + 1

    @property
    def rumour_limit(self) -> int:
        return retransmissions(self._swim.retransmit_lambda, self.cluster_size)

    @property
    def reseed_interval_s(self) -> float:
        """The seconds between this node's periodic state syncs with a seed (a configured join address).

        The interval is shorter while a member is dead, because that member may be a restarted seed that knows no peers.
        """
        longest_s = self._swim.reseed_interval_s
        return min(longest_s, self._swim.reseed_dead_s * self.cluster_size) if self._members.has_dead else longest_s

    def silent_addresses(self) -> set[Address]:
        """Return the addresses of members that are suspect or have a pending probe."""
        names = (*self.suspicions, *(probe.target for probe in self.probing.prober.probes.values()))
        return {member.address for name in names if (member := self._members.get(name)) is not None}

    # --- status updates ---

    def receive_update(self, update: StatusUpdate, now: float, *, is_second_hand: bool = False) -> None:
        """Apply a gossiped message that says a member is Alive, Suspect, Dead or Left.

        A Suspect message copied from a peer's member table (`is_second_hand`) does not count as an independent confirmation.
        """
        if update.name == self._me.name:
            self._handle_update_about_self(update, now)
            return
        before = self._members.get(update.name)
        address = before.address if before is not None else ("", 0)
        member_id = before.member_id if before is not None else None
        outcome = self._members.apply(update, now)
        if outcome.is_change:
            self._on_member_changed(outcome, update, member_id, now)
        elif outcome is UpdateResult.CONFLICT and isinstance(update, Alive):
            self._contend(update, address, now)
        elif outcome is UpdateResult.STALE and isinstance(update, Suspect) and not is_second_hand:
            self._confirm(update, now)
        else:
            self._context.counters.count(f"claims_{outcome.value}")
        if isinstance(update, Suspect) and update.accuser == self._me.name and not is_second_hand:
            self._resolve_contender(update.name, now)  # this node's own probe failed

    # --- name conflicts ---

    def _contend(self, update: Alive, holder: Address, now: float) -> None:
        """Handle a second node that uses a live member's name.

        If the second node started later, the member may have moved, so ping its old address. Otherwise report a name conflict.
        """
        member = self._members.get(update.name)
        if member is None or update.epoch <= member.epoch:
            self.report_conflict(update.name, holder, update.address)
            return
        self._context.counters.count("claims_contending")
        self.contenders.add(update)
        self._resolve_contender(update.name, now)
        self.probing.probe_now(update.name, now)

    def _resolve_contender(self, name: str, now: float) -> None:
        """Settle a name conflict between two nodes: the newer node gets the name if the older has died, left or failed this node's ping."""
        member = self._members.get(name)
        if member is None or self.contenders.get(name) is None:
            return
        if not member.is_gone:
            if self.health.score <= _MAX_HEALTHY_SCORE and self.probing.has_failed(member):
                self.receive_update(Dead(name, member.epoch, member.incarnation, self._me.name), now)  # calls this method again
            return
        update = self.contenders.take(name)
        if update is not None:
            self.receive_update(update, now)

    def _confirm_holder(self, name: str) -> None:
        """Let a member keep its name now that it has proved alive. If a node at another address claimed the name, report a conflict."""
        update, member = self.contenders.take(name), self._members.get(name)
        if update is not None and member is not None and update.address != member.address:
            self.report_conflict(name, member.address, update.address)

    def is_conflicting(self, name: str, address: Address) -> bool:
        """Return whether the node at `address` was already reported for using `name`, which belongs to another live member."""
        return (name, address) in self._conflicts

    def report_conflict(self, name: str, holder: Address, claimant: Address) -> None:
        """Count a conflict between two nodes with the same name, and emit NameConflict once per competing address (`claimant`)."""
        self._context.counters.count("claims_conflict")
        if (name, claimant) in self._conflicts:
            return
        if len(self._conflicts) >= self._context.config.bounds.conflicts:
            del self._conflicts[next(iter(self._conflicts))]
        self._conflicts[name, claimant] = None
        self._context.emit(NameConflict(name, holder, claimant))

    def _confirm(self, update: Suspect, now: float) -> None:
        suspicion = self.suspicions.get(update.name)
        member = self._members.get(update.name)
        if suspicion is None or member is None or (member.epoch, member.incarnation) != (update.epoch, update.incarnation):
            return
        if suspicion.confirm(update.accuser):
            # a shortened deadline may be in the past, which must not count as a stall
            self._timers.set(("suspicion", update.name), max(now, suspicion.deadline))
            self.rumours.add(update)

    def _on_member_changed(self, outcome: UpdateResult, update: StatusUpdate, old_id: int | None, now: float) -> None:
        member = self._members.get(update.name)
        if member is None:
            return
        self._end_suspicion(update.name)
        if isinstance(update, Suspect):
            self._begin_suspicion(update, now)
        self.probing.update_ring(member)
        if old_id is not None and (member.is_gone or member.member_id != old_id):
            self._state.forget(old_id)
        self.rumours.add(update)
        if isinstance(update, Suspect | Dead) and update.accuser == self._me.name:
            self._timers.set(GOSSIP, now)  # broadcast this node's own accusation without waiting for the next round
        transition = _TRANSITION_OF.get(outcome)
        if transition is not None:
            self._context.emit(MemberChanged(transition, member.peer()))
        if member.is_gone:
            self._reseed_sooner(now)
        if member.member_id == self._me.member_id and (self._me.epoch, self._me.name) > (member.epoch, member.name):
            self._raise_epoch(self._me.epoch, now)  # member ID collision: the two members' records would be confused
        if member.is_gone:
            self._resolve_contender(update.name, now)
        elif isinstance(update, Alive) and outcome is not UpdateResult.RESTARTED:
            self._confirm_holder(update.name)

    def _reseed_sooner(self, now: float) -> None:
        """Bring forward the next state sync with a seed (a configured join address), because a member has died or left."""
        due = self._timers.deadline(RESEED)
        soon = now + (jittered(self.reseed_interval_s, self._context.rng) if self._members.reachable_count else 0.0)
        if due is not None and soon < due:
            self._timers.set(RESEED, soon)

    def _begin_suspicion(self, update: Suspect, now: float) -> None:
        swim = self._swim
        minimum_s = minimum_timeout_s(swim.suspicion_alpha, self.cluster_size, swim.probe_interval_s)
        expected = expected_confirmations(swim.suspicion_alpha, self.cluster_size) if swim.is_lifeguard_enabled else 0
        suspicion = Suspicion(update.incarnation, now, minimum_s, swim.suspicion_beta * minimum_s, expected, update.accuser)
        self.suspicions[update.name] = suspicion
        self._timers.set(("suspicion", update.name), suspicion.deadline)

    def _end_suspicion(self, name: str) -> None:
        if self.suspicions.pop(name, None) is not None:
            self._timers.cancel(("suspicion", name))

    def expire_suspicion(self, name: str, now: float) -> None:
        """Declare a suspect dead, because it did not refute the suspicion in time."""
        suspicion = self.suspicions.get(name)
        member = self._members.get(name)
        if suspicion is not None and member is not None:
            self.receive_update(Dead(name, member.epoch, suspicion.incarnation, self._me.name), now)

    def postpone(self, lateness_s: float) -> None:
        """Avoid declaring peers dead just because this process stalled for `lateness_s` seconds.

        Give suspected members that much longer, ignore the timeouts of pending probes, and probe more slowly.
        """
        self._context.counters.count("late_timers")
        self.health.was_late()
        for name, suspicion in self.suspicions.items():
            suspicion.postpone(lateness_s)
            self._timers.set(("suspicion", name), suspicion.deadline)
        self.probing.invalidate_probes()

    def _handle_update_about_self(self, update: StatusUpdate, now: float) -> None:
        me = self._me
        if me.is_leaving:
            return
        if isinstance(update, Alive) and update.address != me.address:
            self.report_conflict(me.name, update.address, me.address)
        elif isinstance(update, Alive) and update.epoch > me.epoch:
            self._raise_epoch(update.epoch, now)  # the cluster knows a later epoch, so the clock went backwards
        elif update.epoch == me.epoch and isinstance(update, Left):
            self._raise_epoch(update.epoch, now)  # a leave is final for its epoch
        elif update.epoch == me.epoch and update.incarnation >= me.incarnation + (1 if isinstance(update, Alive) else 0):
            me.raise_incarnation(update.incarnation)
            if not isinstance(update, Alive):
                self.health.refuted()
            self.rumours.add(me.alive())
            self._timers.set(GOSSIP, now)
        elif update.epoch == me.epoch and isinstance(update, Suspect | Dead) and me.name not in self.rumours:
            self.rumours.add(me.alive())  # already refuted, but the refutation has not reached every member

    # --- broadcasts, pruning and leaving ---

    def gossip(self, now: float) -> None:
        """Send pending broadcasts to a few random members. Recently dead members are included, because they may only be partitioned."""
        self._timers.set(GOSSIP, now + self._swim.gossip_interval_s)
        if not len(self.rumours):
            return
        recent = [m for m in self._members.dead() if now - m.since <= self._swim.gossip_to_the_dead_s]
        if recent:
            targets = sample([*self._members.reachable(), *recent], self._swim.gossip_fanout, self._context.rng)
        else:
            targets = self._members.pick(self._swim.gossip_fanout, self._context.rng)
        for target in targets:
            self._outbox.put(target.address)

    def prune(self, now: float) -> None:
        self._timers.set(PRUNE, now + _PRUNE_INTERVAL_S)
        swim = self._swim
        for member in self._members.prune(now, dead_after_s=swim.prune_dead_after_s, left_after_s=swim.prune_left_after_s):
            self.rumours.drop(member.name)

    def leave(self, now: float) -> None:
        """Broadcast that this node is leaving the cluster, and set the timer that calls `complete_leave`."""
        self._me.is_leaving = True
        self.rumours.add(self._me.left())
        self.probing.stop()
        linger_s = self._swim.leave_linger_s if self._members.reachable_count else 0.0
        self._timers.set(LEAVE, now + linger_s)
        self._timers.set(GOSSIP, now)

    def complete_leave(self) -> None:
        self._me.has_left = True
        self._timers.clear()
        self._context.emit(LeaveCompleted())
