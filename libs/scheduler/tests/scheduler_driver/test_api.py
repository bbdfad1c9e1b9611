"""The scheduler API, without a transport."""

import random
import time
from collections.abc import Callable
from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from roost.cluster.decision import Action, Decision, Move, PlacementRequest, Tenant
from roost.cluster.errors import RoostError
from roost.cluster.replica import Replica
from roost.cluster.view import ClusterView
from roost.cluster.worker_state import CatalogueModel
from roost.infra.codec.decisions import decision_to_wire
from roost.infra.rpc.streams import Continuation, PeerGone, StopSignal
from roost.infra.telemetry.tracing import Spans
from roost.scheduler.config import SchedulerConfig
from roost.scheduler.decider import Decider
from roost.scheduler.explain.records import DecisionRecords
from roost.scheduler_driver.metrics import ScheduleSpans
from roost.scheduler_driver.servicer import SchedulerApi
from roost.scheduler_driver.shell import DeciderShell
from roost.scheduler_driver.stream import MAX_MESSAGE_REUSES, ScheduleStreamCodec, StreamedRequest, StreamedResponse
from roost.v1.scheduler_pb2 import PLANE_CENTRAL, ScheduleStreamResponse


async def test_a_stream_that_ends_as_a_request_is_queued_leaves_nothing_queued() -> None:
    view = ClusterView(catalogue=[CatalogueModel("sim-a", "simulated", 1)])
    decider, replies = Decider(view, SchedulerConfig("c1"), rng=random.Random(1)), list[StreamedResponse]()
    shell = DeciderShell(decider, clock=time.monotonic)

    async def each(take: Callable[[StreamedRequest], Continuation | None]) -> None:
        assert take(StreamedRequest("r1", PlacementRequest("r1", "sim-a", may_queue=True))) is None
        assert decider.dispatcher.count == 1
        raise PeerGone

    await SchedulerApi(shell, stop=StopSignal("the test")).stream(each, replies.append)
    shell.close()
    assert (decider.dispatcher.count, replies) == (0, [])


async def test_without_a_tenants_file_callers_differ_only_in_their_caches() -> None:
    view, records = ClusterView(), DecisionRecords()
    shell = DeciderShell(Decider(view, SchedulerConfig("c1"), rng=random.Random(1), records=records), clock=time.monotonic)
    with pytest.raises(RoostError):
        await SchedulerApi(shell, stop=StopSignal("the test")).schedule(
            PlacementRequest("r1", "sim-a", tenant=Tenant("shop"), requested_priority=9)
        )
    assert [record.request for record in records.last()] == [PlacementRequest("r1", "sim-a", owner="shop")]


PLAIN = Decision("c1-1", "r1", "w1", "w1:1", Action.SERVE, 0.5, "it has it", 0.25, "expected-wait")
DECISIONS = st.sampled_from(
    [
        PLAIN,
        Decision("c1-2", "", "w2", "", Action.COLD_START, 0.0, "", 0.0, ""),
        replace(PLAIN, decision_id=""),
        replace(PLAIN, waited_for_load=True),
        replace(PLAIN, spare_copies=(Replica("sim-b"),)),
        replace(PLAIN, moves=(Move("sim-b", 2, "w2"),)),
    ]
)


@given(
    st.lists(st.builds(StreamedResponse, st.sampled_from(["", "r1", "r2"]), DECISIONS, st.integers(0, 2)), max_size=2 * MAX_MESSAGE_REUSES)
)
def test_a_stream_response_carries_nothing_over_from_earlier_ones(replies: list[StreamedResponse]) -> None:
    sent: list[bytes] = []
    stream = ScheduleStreamCodec(lambda wire: sent.append(wire.SerializeToString()), PLANE_CENTRAL, ScheduleSpans(Spans()))
    for reply in replies:
        stream.post(reply)
        assert isinstance(reply.result, Decision)
        response = decision_to_wire(reply.result, PLANE_CENTRAL)
        alone = ScheduleStreamResponse(request_id=reply.request_id, number=reply.number, response=response)
        assert ScheduleStreamResponse.FromString(sent.pop()) == alone
