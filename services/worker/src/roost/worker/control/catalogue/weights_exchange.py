"""Exchange weights records with the coordinators, or with other workers if none of those responds.

A coordinator dates each proposal as it arrives, so the first one wins. Without one, a worker stores its proposal before it calls its
peers. Of two workers that load a name at once, at least one then sees both records.
"""

import asyncio
import itertools
import random
from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import Final

import grpc

from roost.cluster.catalogue import ModelSpec
from roost.cluster.config_entries import MODEL
from roost.cluster.models.distribution import overrides_model
from roost.cluster.models.weights import WeightsRecord
from roost.infra.rpc.channels import open_channel
from roost.infra.weights_ledger import WeightsLedger, record_from_wire, record_to_wire
from roost.v1 import weights_pb2, weights_pb2_grpc
from roost.worker.control.catalogue.cluster_models import ClusterEntries
from roost.worker.execution.kv_transfer import SchedulerLink

CALL_TIMEOUT_S: Final = 2.0
ROUND_S: Final = 3.0
FIRST_ROUNDS_S: Final = (0.5,) * 6  # the workers that a new one replaces may be about to leave
MAX_PEERS: Final = 64  # for a name's first load; the rounds reach the others
MAX_SENT: Final = 500  # records in one call


class WeightsExchange:
    """The worker's `WeightsCluster`. `links` begin with those to the coordinators, and `list_peers` returns addresses by name."""

    def __init__(
        self,
        ledger: WeightsLedger,
        cluster: ClusterEntries,
        links: Callable[[], Sequence[SchedulerLink]],
        list_peers: Callable[[], Awaitable[Mapping[str, str]]],
    ) -> None:
        self._ledger = ledger
        self._cluster = cluster
        self._links = links
        self._list_peers = list_peers

    def current_entry(self, name: str) -> ModelSpec | None:
        file = self._cluster.file
        if not self._cluster.follower.is_connected or name not in file.catalogue or name in file.refusals:
            return None
        entry = next((each for each in self._cluster.entries if (each.kind, each.name) == (MODEL, name)), None)
        own = None if file.is_builtin else file.own.tables.get((MODEL, name))
        is_in_effect = entry is not None and (own in (None, entry.settings) or overrides_model(entry))
        return file.catalogue.get(name) if is_in_effect else None

    async def refresh(self) -> None:
        if not await self._with_coordinators():
            await self._with_peers(MAX_PEERS)

    async def propose(self, record: WeightsRecord) -> None:
        has_coordinator = await self._with_coordinators(record)
        await self._ledger.merge([record])
        if not has_coordinator:
            await self._with_peers(MAX_PEERS, self._ledger.records.get(record.model))

    async def run(self, is_needed: Callable[[], bool], on_round: Callable[[], None]) -> None:
        """Keep the ledger current, until cancelled. A worker without such models still carries records that it was sent."""
        for pause_s in itertools.chain(FIRST_ROUNDS_S, itertools.repeat(ROUND_S)):
            await asyncio.sleep(pause_s)
            if (is_needed() or self._ledger.records) and not await self._with_coordinators():
                await self._with_peers(1)
            on_round()

    async def _with_coordinators(self, record: WeightsRecord | None = None) -> bool:
        """Return whether any has responded."""
        links = self._links()[: len(self._cluster.settings.coordinators)]
        calls = [self._exchange(channel, record) for link in links if (channel := link.channel) is not None]
        return None in await asyncio.gather(*calls, return_exceptions=True)  # a link that closes its channel cancels the call

    async def _with_peers(self, count: int, record: WeightsRecord | None = None) -> None:
        async def call(address: str) -> None:
            async with open_channel(address, tls=self._cluster.settings.worker_tls, has_retries=False) as channel:
                await self._exchange(channel, record)

        addresses = sorted((await self._list_peers()).values())
        await asyncio.gather(*map(call, random.sample(addresses, min(count, len(addresses)))), return_exceptions=True)

    async def _exchange(self, channel: grpc.aio.Channel, record: WeightsRecord | None) -> None:
        """Send a record, take the other side's, and send those that it lacks. Raises AioRpcError."""
        if (theirs := await self._send(channel, [record] if record else [])) is not None:
            lacking = [each for each in self._ledger.records.values() if each.outranks(theirs.get(each.model))]
            if lacking:
                await self._send(channel, lacking[:MAX_SENT])

    async def _send(self, channel: grpc.aio.Channel, records: Sequence[WeightsRecord]) -> dict[str, WeightsRecord] | None:
        """Return the other side's records, or None if they equal the worker's."""
        request = weights_pb2.ExchangeWeightsRequest(digest=self._ledger.digest, records=map(record_to_wire, records))
        response = await weights_pb2_grpc.WeightsStub(channel).ExchangeWeights(request, timeout=CALL_TIMEOUT_S)
        theirs = {wire.model: record_from_wire(wire) for wire in response.records}
        await self._ledger.merge(theirs.values())
        return None if response.digest == request.digest else theirs
