"""Replacing one model's replicas by another's: workers with memory for one model, and batching servers whose slots never run out."""

from dataclasses import replace

import pytest
from placement_cases import GB, Case, worker

from roost.cluster.decision import PlacementRequest, Tenant
from roost.cluster.prefix import hash_prompt
from roost.cluster.work import ModelWork, ServerSpeeds, TypicalRequest
from roost.cluster.worker_state import CatalogueModel, ModelTiming
from roost.scheduler.plans.replication.work_balance import WorkBalance

CATALOGUE = tuple(CatalogueModel(name, "simulated", 5 * GB) for name in "ab")
TYPICAL = TypicalRequest(20, 10_000, 10_000, 100)  # a prefill of 1 s
TIMING = ModelTiming(3.0, 1.0, speeds=ServerSpeeds(1e-4, 0.0, 0.02, 0.0), typical=TYPICAL)
FIELDS = {"slots": 64, "memory_capacity_bytes": 5 * GB, "memory_used_bytes": 5 * GB, "catalogue": CATALOGUE}
NOW = 100.0


def holding(node_id, model, work=ModelWork(), **fields):  # noqa: B008
    state = worker(node_id, model, timings=dict.fromkeys("ab", TIMING), **FIELDS, **fields)
    return replace(state, models={model: replace(state.models[model], work=work)})


def replaced(models, rates, **fields):
    """Return the worker that would load `a`, or "". Worker number N has the model `models[N]`."""
    placer = Case("expected-wait", [holding(f"w{number}", model) for number, model in enumerate(models)]).placer
    placer.advance(NOW)
    placer.demand.set_remote_rates("another scheduler", tuple(rates.items()))
    planned = WorkBalance(placer.plan_context).replacement(PlacementRequest("r", "a", **fields), NOW)
    return "" if planned is None else planned.node_id


def test_schedulers_that_do_not_know_of_each_other_leave_a_model_its_first_replica():
    rates = {"a": 2.0, "b": 0.1}
    assert replaced("abb", rates) == "w2"
    assert replaced("abb", rates, excluded=frozenset({"w2"})) == ""


@pytest.mark.parametrize(
    ("models", "rate", "is_replaced"),
    [
        pytest.param("aabb", 0.2, True, id="the other model is not overloaded"),
        pytest.param("aabb", 0.6, False, id="it would be, with fewer replicas than the tenant's"),
        pytest.param("abbb", 1.2, True, id="it keeps more replicas than the tenant's model has"),
    ],
)
def test_a_tenant_may_not_overload_another_model_to_get_more_replicas_than_that(models, rate, is_replaced):
    rates = {"a": 10.0, "b": rate}
    assert replaced(models, rates)
    assert bool(replaced(models, rates, tenant=Tenant("t"))) is is_replaced


@pytest.mark.parametrize(("ready_in_s", "chosen"), [(0.05, "loading"), (30.0, "busy")])
def test_a_request_leaves_a_full_batch_only_for_a_replica_that_is_almost_ready(ready_in_s, chosen):
    busy = holding("busy", "a", ModelWork(0.0, 400_000, 0, 40.0, 400_000), busy_slots=40)
    case = Case("expected-wait", [busy, worker("loading", loading={"a": ready_in_s}, **FIELDS)])
    blocks, length = hash_prompt(bytes(40_000))
    assert case.placer.decide(PlacementRequest("r", "a", prefix=blocks, prefix_bytes=length), 0.0).worker_id == chosen
