"""Requests slow each other only on the same device."""

import pytest
from placement_cases import Case, worker

from roost.cluster.memory.pools import Footprint, MemoryPool
from roost.cluster.replica import Replica
from roost.cluster.worker_state import ModelPhase, ModelStatus
from roost.scheduler.cost.neighbours import running_beside, shares_cores

POOLS = (MemoryPool("host", 10**11), MemoryPool("gpu0", 10**11), MemoryPool("gpu1", 10**11))


def status(name, in_flight=0, card=None):
    footprint = None if card is None else Footprint(1, 10**9, 0, (card,))
    return ModelStatus(name, ModelPhase.READY, 10**9, in_flight=in_flight, footprint=footprint)


def fleet_of(*workers):
    return Case("expected-wait", list(workers)).placer.fleet


@pytest.mark.parametrize(("own", "other", "expected"), [(0, 0, 3), (0, 1, 0), (0, None, 0), (None, 0, 0), (None, None, 3)])
def test_another_models_requests_count_on_the_same_gpu_or_cpu(own, other, expected):
    models = {"llama-7b": status("llama-7b", card=own), "phi-2": status("phi-2", 3, other)}
    fleet = fleet_of(worker("w", models=models, slots=8, busy_slots=3, pools=POOLS))
    assert running_beside(fleet, fleet.get("w"), Replica("llama-7b"), None) == expected


@pytest.mark.parametrize(("machine", "expected"), [("one", 3), ("another", 0)])
def test_the_workers_of_one_machine_share_its_cpu(machine, expected):
    busy = worker("busy", models={"phi-2": status("phi-2", 3)}, slots=8, busy_slots=3, shared_ram_id=machine)
    fleet = fleet_of(worker("w", models={"llama-7b": status("llama-7b")}, slots=8, shared_ram_id="one"), busy)
    assert running_beside(fleet, fleet.get("w"), Replica("llama-7b"), None) == expected
    assert shares_cores(fleet, fleet.get("w"), "phi-2") == bool(expected)
