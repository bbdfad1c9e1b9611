"""The order in which per-model queues are tried."""

import pytest
from placement_cases import Case, timings, worker

from roost.cluster.decision import PlacementRequest
from roost.scheduler.queueing.dispatcher import AGING_S, Dispatcher


@pytest.mark.parametrize(
    ("priority", "later_s", "first"),
    [
        pytest.param(0, 1.0, "older", id="equal priorities"),
        pytest.param(1, 0.9 * AGING_S, "younger", id="a higher priority"),
        pytest.param(1, 1.1 * AGING_S, "older", id="the older one has gained a level"),
    ],
)
def test_a_free_slot_goes_to_the_highest_priority_raised_by_waiting(priority, later_s, first):
    measured = timings(llama_7b=(5.0, 2.0), phi_2=(0.5, 2.0))
    dispatcher = Dispatcher(Case("expected-wait", [worker("w", "llama-7b", "phi-2", slots=1, timings=measured)]).placer)
    dispatcher.enqueue(PlacementRequest("older", "llama-7b", may_queue=True), 0.0)
    dispatcher.enqueue(PlacementRequest("younger", "phi-2", priority, may_queue=True), later_s)
    assert dispatcher.bind(later_s + 1.0)[0].ticket.request.request_id == first
