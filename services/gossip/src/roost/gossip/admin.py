"""Admin actions on a gossip sidecar: list members, join or leave the cluster, and manage encryption keys."""

import asyncio
from collections.abc import Sequence
from dataclasses import dataclass

from roost.cluster.errors import InvalidField
from roost.gossip.driver import NodeDriver
from roost.gossip.keys import Keys
from roost.gossip.protocol.messages import MemberEntry, Status
from roost.gossip.settings import MAX_SEEDS, parse_seeds
from roost.gossip.wire.record_format import presence_of, sidecar_of
from roost.infra.codec.addresses import MAX_ADDRESS
from roost.infra.process.addresses import join
from roost.v1 import gossip_pb2

_STATUSES = {
    Status.ALIVE: gossip_pb2.MEMBER_STATUS_ALIVE,
    Status.SUSPECT: gossip_pb2.MEMBER_STATUS_SUSPECT,
    Status.DEAD: gossip_pb2.MEMBER_STATUS_DEAD,
    Status.LEFT: gossip_pb2.MEMBER_STATUS_LEFT,
}


@dataclass(frozen=True, slots=True)
class SidecarAdmin:
    """Handles a gossip sidecar's admin calls. Setting the event `left` makes the sidecar leave the cluster and exit."""

    driver: NodeDriver
    cluster: str
    keys: Keys
    left: asyncio.Event

    @property
    def epoch(self) -> int:
        """A number that increases each time this sidecar restarts."""
        return self.driver.node.identity.epoch

    def join(self, seeds: Sequence[str]) -> None:
        """Join the cluster through the given HOST:PORT seeds. Raises InvalidField."""
        if not 1 <= len(seeds) <= MAX_SEEDS:
            raise InvalidField("seeds", f"must list 1-{MAX_SEEDS} sidecars (got {len(seeds)})")
        if max(map(len, seeds)) > MAX_ADDRESS:
            raise InvalidField("seeds", f"each address must have at most {MAX_ADDRESS} characters")
        try:
            self.driver.join(parse_seeds(",".join(seeds)))
        except ValueError as error:
            raise InvalidField("seeds", str(error)) from error

    def members(self) -> list[MemberEntry]:
        """Return all known members of the gossip cluster, including this sidecar, sorted by name."""
        own = self.driver.node.identity.entry()
        return sorted((own, *self.driver.node.peers()), key=lambda peer: peer.name)

    def members_to_wire(self, now: float) -> gossip_pb2.GetMembersResponse:
        return gossip_pb2.GetMembersResponse(members=[self._member(peer, now) for peer in self.members()], cluster=self.cluster)

    def _member(self, peer: MemberEntry, now: float) -> gossip_pb2.Member:
        node = self.driver.node
        records = node.keys_of(peer.name)
        _, age_s = node.load_of(peer.name, now) or (None, 0.0)
        return gossip_pb2.Member(
            node_id=peer.name,
            address=join(*peer.address),
            status=_STATUSES[peer.status],
            epoch=peer.epoch,
            incarnation=peer.incarnation,
            grpc_address=sidecar_of(records).grpc_address,
            grpc_peer_address=sidecar_of(records).grpc_peer_address,
            worker=presence_of(records),
            age_s=age_s,
            is_self=peer.name == node.identity.name,
        )
