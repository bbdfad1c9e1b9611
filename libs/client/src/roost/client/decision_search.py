"""Find a request's routing decisions. Each scheduler keeps only its own, and any sidecar may have made them."""

import asyncio
from collections.abc import Iterable
from contextlib import suppress

from roost.client.errors import ClusterUnreachable, Failure
from roost.client.transport.channels import ChannelCache
from roost.client.transport.cluster_caller import ClusterCaller
from roost.cluster.errors import InvalidField, RoostError, UnknownRequest
from roost.cluster.limits import MAX_SIDECARS
from roost.flow.schedulers import SchedulerPool, Target, parse_target
from roost.infra.peer_network import is_on_peer_network
from roost.v1.scheduler_pb2 import DecisionRecord, ExplainDecisionRequest, ExplainDecisionResponse, Sidecars
from roost.v1.scheduler_pb2_grpc import SchedulerStub


class DecisionSearch:
    """Asks schedulers for their decisions. With a gateway's credential, `on_behalf_of` is the administrator who asks."""

    def __init__(self, channels: ChannelCache, timeout_s: float, on_behalf_of: str) -> None:
        self._channels = channels
        self._timeout_s = timeout_s
        self._on_behalf_of = on_behalf_of

    async def find(self, request_id: str, targets: tuple[Target, ...]) -> list[DecisionRecord]:
        """Return the decisions of all `targets`, oldest first. If they have none, return those of the other sidecars that they know.

        Raises UnknownRequest if no scheduler has a record of a named request, and ClusterUnreachable if no target responds.
        """
        found: list[DecisionRecord] = []
        unknown: UnknownRequest | None = None
        failures: list[Failure] = []
        responding: list[Target] = []
        for target in targets:
            try:
                response = await self._ask(target, request_id)
                found += response.records
            except UnknownRequest as error:
                unknown = error
            except ClusterUnreachable as error:
                failures += error.tried
                continue
            responding.append(target)
        if not responding:
            raise ClusterUnreachable(failures)
        if not found:
            others = [target for target in await self._sidecars_of(responding[0]) if target not in targets]
            found = await self._find_at_any(others, request_id)
        if not found and unknown is not None:
            raise unknown
        return sorted(found, key=lambda record: record.decided_at)

    async def _sidecars_of(self, target: Target) -> list[Target]:
        try:
            response = await self._ask(target, "")
        except RoostError:
            return []
        return _targets_of(response.sidecars)

    async def _find_at_any(self, targets: Iterable[Target], request_id: str) -> list[DecisionRecord]:
        """Ask all at once. The caller has not named these schedulers, so their failures are not its errors."""

        async def records_of(target: Target) -> list[DecisionRecord]:
            try:
                response = await self._ask(target, request_id)
            except RoostError:
                return []
            return list(response.records)

        results = await asyncio.gather(*map(records_of, targets))
        return [record for records in results for record in records]

    async def _ask(self, target: Target, request_id: str) -> ExplainDecisionResponse:
        caller = ClusterCaller(SchedulerPool([target]), self._channels)
        return await caller.call(
            lambda channel: SchedulerStub(channel).ExplainDecision,
            ExplainDecisionRequest(request_id=request_id),
            timeout_s=self._timeout_s,
            on_behalf_of=self._on_behalf_of,
        )


def _targets_of(sidecars: Sidecars) -> list[Target]:
    peer_addresses = sidecars.peer_addresses if is_on_peer_network() else ()
    targets = []
    for address in (peer_addresses or sidecars.addresses)[:MAX_SIDECARS]:
        with suppress(InvalidField):
            targets.append(parse_target(address, "sidecar"))
    return targets
