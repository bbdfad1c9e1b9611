from dataclasses import replace

import pytest
from gpu_reports import GB, gpu_worker
from tier_reports import tiered_worker

from roost.cluster.memory.pools import Footprint
from roost.cluster.models.replicas import merged
from roost.cluster.worker_state import CacheCounters, Liveness, ModelPhase, ModelStatus, ModelTiming, WorkerState
from roost.console.machines import machines_of
from roost.console.snapshots import ConsoleSnapshot, ConsoleWorker
from roost.console.view_model import build_frame


def live(state):
    return ConsoleWorker(state, Liveness.LIVE, 0.5)


def held(machine):
    return {bar["name"]: [(block["name"], block["state"]) for block in bar["blocks"]] for bar in machine["bars"]}


MEASURED = {"m": ModelTiming(load_time_s=1.0)}


@pytest.mark.parametrize(("timings", "late_s", "is_shown"), [({}, 60.0, False), ({}, 400.0, True), (MEASURED, 60.0, True)])
def test_a_slow_first_load_is_no_problem_and_neither_is_the_load_behind_it(timings, late_s, is_shown):
    models = {name: ModelStatus(name, ModelPhase.LOADING, size, overdue_s=late_s) for name, size in (("m", GB), ("next", 0))}
    [machine] = machines_of([live(WorkerState("w", models, timings=timings))])
    assert machine["workers"][0]["problems"] == ([("load_overdue", "m"), ("load_overdue", "next")] if is_shown else [])


def test_each_replica_is_on_its_own_cards_with_its_own_state():
    first = ModelStatus("m", ModelPhase.READY, GB, in_flight=2, footprint=Footprint(1, GB, 0, (0,)))
    second = ModelStatus("m", ModelPhase.LOADING, 2 * GB, footprint=Footprint(2, GB, 0, (1, 2)), overdue_s=9.0, number=2)
    [machine] = machines_of([live(replace(gpu_worker("w", 3), models={"m": merged([first, second])}, timings=MEASURED))])
    assert held(machine) == {"gpu0": [("m #1", "busy")], "gpu1": [("m #2", "overdue")], "gpu2": [("m #2", "overdue")], "RAM": []}
    assert machine["workers"][0]["problems"] == [("load_overdue", "m")]


def test_a_worker_without_gpus_has_one_bar_with_its_sleeping_and_waiting_models():
    [machine] = machines_of([live(tiered_worker("w"))])
    assert held(machine) == {"RAM": [("qwen3-8b", "idle"), ("gemma-4b", "asleep"), ("llama-70b", "waiting")]}


def test_workers_that_share_their_ram_are_one_machine():
    def worker(name, ram_id):
        models = {name: ModelStatus(name, ModelPhase.READY, GB)}
        return live(
            WorkerState(name, models, memory_capacity_bytes=5 * GB, memory_used_bytes=GB, shared_ram_id=ram_id, shared_ram_bytes=5 * GB)
        )

    shared, _ = machines_of([worker("a", "x"), worker("b", "y"), worker("c", "x")])
    [ram] = shared["bars"]
    assert (ram["capacity"], ram["used"], [block["worker"] for block in ram["blocks"]]) == (5 * GB, 2 * GB, ["a", "c"])


def test_a_dead_worker_has_no_bars():
    [machine] = machines_of([ConsoleWorker(gpu_worker("w", 2), Liveness.DEAD, 30.0)])
    assert (machine["bars"], machine["workers"][0]["status"]) == ([], "dead")


def test_a_key_sees_only_its_own_models_in_the_picture():
    snapshot = ConsoleSnapshot("gateway", "central", "", 0.0, [live(gpu_worker("w", 4)), live(tiered_worker("x"))], CacheCounters(), 0, ())
    picture = str(build_frame(snapshot, visible=frozenset({"smollm2"}))["machines"])
    assert [name for name in ("smollm2", "qwen", "llama", "gemma") if name in picture] == ["smollm2"]
