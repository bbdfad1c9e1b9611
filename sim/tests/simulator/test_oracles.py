"""Granting parts of a coordinator's knowledge to simulated sidecars: each grant has its stated effect and no other."""

from dataclasses import replace

import pytest

from roost.cluster.decision import Decision, PlacementRequest
from roost.sim import Simulation, poisson
from roost.sim.planes.gossip import SimGossipPlane
from roost.sim.planes.oracles import DEMAND, LOADS, REPORTS, RESERVATIONS, SHARED_KINDS
from roost.sim.planes.scheduler import SimScheduler

REQUEST = PlacementRequest("r1", "model-0")


def cluster(*granted: str, warm: bool = True, model: str = "auto") -> Simulation:
    return Simulation(workers=3, arrivals=poisson(2.0), service=0.5, warm=warm, plane="gossip", granted=granted, gossip_model=model)


def started(kind: str, *, warm: bool = True) -> tuple[SimGossipPlane, SimScheduler, SimScheduler]:
    """Return 2 sidecars of the simulation, with up-to-date views."""
    plane = cluster(kind, warm=warm).plane
    assert isinstance(plane, SimGossipPlane)
    plane.start()
    one, other = (sidecar.scheduler for number in (0, 1) if (sidecar := plane.sidecar(number)) is not None)
    one.refresh()
    other.refresh()
    return plane, one, other


@pytest.mark.parametrize("kind", SHARED_KINDS)
def test_with_the_demand_grant_a_sidecar_counts_anothers_requests(kind: str) -> None:
    plane, one, other = started(kind)
    plane.granted.share_demand(one, REQUEST)
    assert (other.decider.placer.demand.rate(REQUEST.model, 0.0) > 0) is (kind == DEMAND)


@pytest.mark.parametrize("kind", SHARED_KINDS)
@pytest.mark.parametrize(("warm", "needed"), [(True, RESERVATIONS), (False, LOADS)])
def test_with_the_reservations_or_loads_grant_a_sidecar_counts_anothers_decisions(kind: str, needed: str, *, warm: bool) -> None:
    plane, one, other = started(kind, warm=warm)
    decision = one.decider.schedule(REQUEST, 0.0)
    assert isinstance(decision, Decision)
    plane.granted.share_decision(one, REQUEST, decision)
    assert [each.decider.placer.reserved(decision.worker_id) for each in (one, other)] == [1, kind == needed]


@pytest.mark.parametrize("kind", SHARED_KINDS)
def test_with_the_reports_grant_a_sidecar_gets_anothers_worker_reports_immediately(kind: str) -> None:
    plane, one, other = started(kind)
    state = one.decider.view.entries["worker-0"].state
    plane.granted.share_report(one, replace(state, sequence=state.sequence + 1, busy_slots=1))
    assert other.decider.view.entries["worker-0"].state.busy_slots == (kind == REPORTS)


def test_sidecars_with_all_grants_serve_every_request() -> None:
    assert all(each.is_served for each in cluster(*SHARED_KINDS, warm=False).run(requests=50).record().requests)


def test_an_unknown_grant_is_rejected_by_name() -> None:
    with pytest.raises(ValueError, match="foresight"):
        cluster("foresight")
    with pytest.raises(ValueError, match='gossip_model="protocol"'):
        cluster(REPORTS, model="drawn")
