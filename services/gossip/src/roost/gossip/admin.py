"""Operator actions on a sidecar: list members, join, leave and manage keys."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from dataclasses import dataclass

from roost.cluster.errors import InvalidField
from roost.gossip.driver import NodeDriver
from roost.gossip.keys import Keys
from roost.gossip.roster import Roster
from roost.gossip.settings import MAX_SEEDS, parse_seeds
from roost.service.codec.workers import MAX_ADDRESS
from roost.v1 import gossip_pb2


@dataclass(frozen=True, slots=True)
class SidecarAdmin:
    """Handles operator calls. Sets the `left` event to make the sidecar exit."""

    driver: NodeDriver
    roster: Roster
    keys: Keys
    left: asyncio.Event

    @property
    def epoch(self) -> int:
        """The epoch of this sidecar, which increases with each restart."""
        return self.driver.node.identity.epoch

    def members(self, now: float) -> gossip_pb2.GetMembersResponse:
        return self.roster.to_wire(now)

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

    def leave(self) -> None:
        """Make the sidecar leave the cluster and exit."""
        self.left.set()
