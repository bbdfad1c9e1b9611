"""Complete explanations with the outcomes that other sidecars' workers have reported. Outcomes change too fast to gossip."""

import asyncio
import time
from collections.abc import Sequence
from typing import Final

import grpc

from roost.gossip.command_routing import OtherSidecars
from roost.infra.process.startup import CannotStart
from roost.infra.rpc.channels import open_channel
from roost.v1 import gossip_pb2, gossip_pb2_grpc, scheduler_pb2

TIMEOUT_S: Final = 2.0
MAX_CALLS: Final = 20  # as many as a listing of recent decisions has


async def add_remote_outcomes(own_worker: str, others: OtherSidecars, records: Sequence[scheduler_pb2.DecisionRecord]) -> None:
    """Fill in the outcomes of the last decisions for other workers. A sidecar that is down leaves its record as it is."""
    remote = [each for each in records if each.response.decision_id and each.response.worker_id != own_worker]
    await asyncio.gather(*(_add_outcome(others, each) for each in remote[-MAX_CALLS:]))


async def _add_outcome(others: OtherSidecars, record: scheduler_pb2.DecisionRecord) -> None:
    if not (address := others.address(record.response.worker_id)):
        return
    request = gossip_pb2.GetDecisionOutcomeRequest(decision_id=record.response.decision_id)
    try:
        async with open_channel(address, tls=others.tls, has_retries=False) as channel:
            response = await gossip_pb2_grpc.GossipStub(channel).GetDecisionOutcome(request, timeout=TIMEOUT_S)
    except grpc.aio.AioRpcError, CannotStart:
        return
    if not response.HasField("outcome"):
        return
    record.outcome = response.outcome.cache_result
    record.settled_after_s = max(0.0, time.time() - response.age_s - record.decided_at)
    if response.outcome.HasField("prompt_cache"):
        record.prompt_cache.CopyFrom(response.outcome.prompt_cache)
