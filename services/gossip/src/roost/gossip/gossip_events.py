"""Feed gossip events and the local worker's reports to the sidecar's scheduler, and log membership changes."""

from typing import Final

from roost.gossip.core.local_view import LocalView
from roost.gossip.protocol.events import (
    ClusterJoined,
    ColdChanged,
    EpochRaised,
    Event,
    MemberChanged,
    MemberTransition,
    NameConflict,
    SeedsUnreachable,
)
from roost.gossip.protocol.node import Node
from roost.infra.process.addresses import join
from roost.infra.telemetry.logs import Logger
from roost.scheduler.inputs import SchedulerInput, Stopping, TimePassed
from roost.scheduler_driver.shell import DeciderShell
from roost.scheduler_driver.watchers import ChangeNotifier

NAME: Final = "this sidecar"
_WARNING_TRANSITIONS: Final = {MemberTransition.SUSPECTED, MemberTransition.DIED}


class GossipEvents:
    """Connects the gossip node to the scheduler and notifies membership watchers. Must be used from one event loop."""

    def __init__(self, shell: DeciderShell, local: LocalView, node: Node[bytes], *, log: Logger) -> None:
        self.shell = shell
        self.local = local
        self.member_changes = ChangeNotifier()
        self.members_version = 0
        self._node = node
        self._log = log
        shell.refresh = local.refresh

    def handle_node_event(self, event: Event, now: float) -> None:
        """Handle a gossiped change to a cluster member. The scheduler is updated now if requests are queued, else on the next request."""
        self.local.handle_node_event(event)
        self._log_event(event)
        if isinstance(event, MemberChanged | ColdChanged):
            self.members_version += 1
            self.member_changes.announce()
        if self.shell.needs_immediate_updates:
            self.local.refresh(now)
        self.shell.changes.announce()

    def handle_local_event(self, event: SchedulerInput) -> bool:
        """Pass an event about the local worker, such as a state report, to the scheduler. Return False for a duplicate or old event."""
        is_new = self.shell.handle_event(event)
        self.shell.changes.announce()
        return is_new

    def advance(self) -> None:
        """Run periodic work: forget the members that the gossip node has dropped, and advance the scheduler's clock."""
        now = self.shell.now
        self.local.forget_pruned((peer.name for peer in self._node.peers()), self._node.identity.name, now)
        if self.shell.planner.is_active:  # background plans need a current view; otherwise the refresh can wait
            self.local.refresh(now)
        self.shell.handle_event(TimePassed(), now)
        self.shell.changes.announce()

    def stop(self) -> None:
        """Reject all queued requests and stop the scheduler."""
        self.shell.handle_event(Stopping(NAME))
        self.shell.close()

    def _log_event(self, event: Event) -> None:
        match event:
            case MemberChanged(transition, member):
                log = self._log.warning if transition in _WARNING_TRANSITIONS else self._log.info
                log(f"member_{transition.value}", node_id=member.name, address=join(*member.address), epoch=member.epoch)
            case NameConflict(name, holder, claimant):
                self._log.warning("name_conflict", node_id=name, holder=join(*holder), claimant=join(*claimant))
            case EpochRaised(epoch):
                self._log.info("epoch_raised", epoch=epoch)
            case ClusterJoined(seed):
                self._log.info("cluster_joined", seed=join(*seed))
            case SeedsUnreachable(seeds):
                hint = "still retrying; seeds must be gossip ports (UDP and TCP) of sidecars with the same --cluster and keys"
                self._log.warning("seeds_silent", seeds=" ".join(join(*seed) for seed in seeds), hint=hint)
            case _:
                pass
