"""Hold a tenant's `at_once` and `requests_per_s` for the whole cluster.

A coordinator admits each request of a limited tenant. While none replies, the gateway applies the limits to its own requests.
"""

import asyncio
import itertools
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Final

from roost.cluster.errors import TenantLimit
from roost.gateway.peers.links import HubLink, HubLinks
from roost.infra.auth.tenants import Tenants
from roost.infra.errors import from_refusal
from roost.v1.gateway_hub_pb2 import LinkRequest, TenantClaim

CLAIM_TIMEOUT_S: Final = 2.0  # only the first requests wait this long for a frozen coordinator
RELEASE_LAG_S: Final = 0.1  # a client may go on at a stream's last event, just before another gateway frees that slot


class SharedLimits:
    """Counts this gateway's requests against the limits of `tenants`."""

    def __init__(self, tenants: Tenants, links: HubLinks) -> None:
        self.tenants = tenants
        self._links = links
        self._coordinator: HubLink | None = None
        self._numbers = itertools.count(1)
        self._slots: dict[int, TenantClaim] = {}  # without limits, since a new coordinator must not reject what runs

    def follow_coordinator(self) -> None:
        """Move the running requests' slots, if another coordinator counts them now."""
        old, new = self._coordinator, self._links.coordinator
        if new is old:
            return
        self._coordinator = new
        for slot, claim in self._slots.items():
            if old is not None:
                old.outbox.put(LinkRequest(release=slot))
            if new is not None:
                new.outbox.put(LinkRequest(claim=claim))

    @asynccontextmanager
    async def serving(self, tenant: str, *, is_background: bool, takes_rate: bool = True) -> AsyncIterator[None]:
        """Count one running request for the duration of the block. Raises TenantLimit.

        Background requests can wait for the rate, so they call `take_background_rate` themselves.
        """
        limits, usage = self.tenants.limits(tenant), self.tenants.usage
        usage.check_running(tenant, limits.at_once, is_background=is_background)
        rate = limits.requests_per_s if takes_rate and not is_background else 0.0
        slot = next(self._numbers) if limits.at_once else 0
        if slot:
            self._slots[slot] = TenantClaim(tenant=tenant, is_background=is_background, slot=slot)
        claim = TenantClaim(tenant=tenant, is_background=is_background, slot=slot, at_once=limits.at_once, requests_per_s=rate)
        usage.add_running(tenant, 1, is_background=is_background)
        has_finished = False
        try:
            await self._claim_slot(claim)
            yield
            has_finished = True
        finally:
            usage.add_running(tenant, -1, is_background=is_background)
            if slot:
                del self._slots[slot]
                # The slot must be free before the response ends, since the client's next request may reach another gateway.
                await self._send(LinkRequest(release=slot), waits=has_finished)

    async def take_background_rate(self, tenant: str) -> None:
        """Count one background request against the tenant's rate. Raises TenantLimit."""
        rate = self.tenants.limits(tenant).requests_per_s
        await self._claim(TenantClaim(tenant=tenant, is_background=True, requests_per_s=rate))

    async def _claim_slot(self, claim: TenantClaim) -> None:
        try:
            await self._claim(claim)
        except TenantLimit as error:
            if error.limit != "at_once":
                raise
            await asyncio.sleep(RELEASE_LAG_S)
            await self._send(LinkRequest(release=claim.slot), waits=False)  # a new coordinator may have been told of it meanwhile
            await self._claim(claim)

    async def _claim(self, claim: TenantClaim) -> None:
        if not (claim.slot or claim.requests_per_s):
            return
        if self._coordinator is not None and self._coordinator.is_stalled:
            if claim.slot:  # without its limits, which the coordinator would apply too late
                await self._send(LinkRequest(claim=self._slots[claim.slot]), waits=False)
        elif await self._send(LinkRequest(claim=claim), waits=True):
            return
        self.tenants.usage.take_rate(claim.tenant, claim.requests_per_s, is_background=claim.is_background)

    async def _send(self, request: LinkRequest, *, waits: bool) -> bool:
        """Send a claim or release, and return whether a coordinator confirmed it. Raises TenantLimit."""
        link = self._coordinator
        if link is None:
            return False
        if link.is_stalled or not waits:
            link.outbox.put(request)
            return False
        response = await link.call(request, CLAIM_TIMEOUT_S)
        if response is not None and response.HasField("refusal"):
            raise from_refusal(response.refusal)
        return response is not None
