"""`roost state`, `top` and `explain` show each GPU, and no GPU where there is none."""

import io
import json

import pytest
from gpu_reports import GB, gpu_worker
from rich.console import Console

from roost.cli.output.json_views import state_json
from roost.cli.output.tables import state_view
from roost.cli.subcommands.explain import candidates_table, explained_json
from roost.cli.subcommands.top import TopSnapshot
from roost.cli.top.view_state import ENTER, ViewState
from roost.client.codec import cluster_state_from_wire
from roost.client.explain import explained_from_wire
from roost.cluster.worker_state import GpuSource, WorkerState
from roost.infra.codec.workers import state_to_wire
from roost.v1 import messages_pb2, scheduler_pb2

BUSY_CPU = WorkerState("cpu-1", gpu_utilization=1.0, gpu_source=GpuSource.BUSY_SLOTS, busy_slots=1)


def cluster_of(*states):
    workers = [scheduler_pb2.WorkerView(report=state_to_wire(state), liveness=scheduler_pb2.LIVENESS_LIVE) for state in states]
    average = sum(state.gpu_utilization for state in states) / len(states)
    return cluster_state_from_wire(scheduler_pb2.GetClusterStateResponse(workers=workers, average_gpu_utilization=average))


def shown(renderable, width=80):
    written = io.StringIO()
    Console(file=written, width=width).print(renderable)
    return written.getvalue()


def top(state, *keys):
    view = ViewState()
    for key in keys:
        view = view.handle_key(key, 9, [])
    return shown(TopSnapshot(state, 0.0).draw(view, 24))


def pools_with(model, text):
    return [word for line in text.splitlines() if model in line for word in line.split() if word.startswith(("gpu", "host"))]


def test_a_cluster_without_gpus_shows_none_and_keeps_its_json_keys():
    state = cluster_of(BUSY_CPU)
    assert "GPU" not in shown(state_view(state), 200) + top(state)
    plain = state_json(state)
    assert (plain["average_gpu_utilization"], plain["measured_gpu_utilization"]) == (1.0, None)
    assert (plain["workers"][0]["gpu_utilization"], plain["workers"][0]["pools"]) == (1.0, [])


def test_busy_slots_do_not_count_as_gpu_utilisation_beside_a_gpu_worker():
    state = cluster_of(BUSY_CPU, gpu_worker("w1", 1))
    assert state.measured_gpu_utilization == pytest.approx(0.8)
    assert "100%" not in shown(state_view(state), 200) + top(state)


def test_a_minimal_reporters_utilisation_is_shown():
    assert cluster_of(WorkerState("w1", gpu_utilization=0.25)).measured_gpu_utilization == 0.25


def test_state_and_top_show_the_gpus_of_each_model_in_80_columns():
    state = cluster_of(gpu_worker("w1", 8))
    assert pools_with("llama-70b", shown(state_view(state))) == ["gpu6", "gpu7"]
    assert pools_with("smollm2", shown(state_view(state))) == ["host"]
    assert pools_with("llama-70b", top(state, "g")) == ["gpu6", "gpu7"]
    assert pools_with("qwen3-8b", top(state, ENTER)) == ["gpu0"]


def test_top_lists_gpus_in_the_workers_order():
    assert pools_with("w1", top(cluster_of(gpu_worker("w1", 12)), "g")) == [f"gpu{at}" for at in range(12)]


def test_top_survives_sorting_by_the_last_column_when_the_gpu_column_goes():
    assert "cpu-1" in top(cluster_of(BUSY_CPU), *"s" * 8)


def test_json_has_each_pool_with_its_models():
    [worker] = json.loads(json.dumps(state_json(cluster_of(gpu_worker("w1", 4)))))["workers"]
    assert {model["name"]: model["gpus"] for model in worker["models"]} == {
        "llama-70b": ["gpu2", "gpu3"],
        "qwen3-8b": ["gpu0"],
        "smollm2": [],
    }
    assert worker["pools"][0]["models"] == [{"name": "qwen3-8b", "size_bytes": GB}, {"name": "smollm2", "size_bytes": GB // 2}]
    assert (worker["pools"][2]["name"], worker["pools"][2]["other_bytes"], worker["pools"][2]["capacity_bytes"]) == (
        "gpu1",
        30 * GB,
        49 * GB,
    )


@pytest.mark.parametrize(("source", "has_column"), [(messages_pb2.GPU_SOURCE_NVML, True), (messages_pb2.GPU_SOURCE_BUSY_SLOTS, False)])
def test_explain_has_a_gpu_column_only_for_gpus(source, has_column):
    considered = scheduler_pb2.ConsideredWorker(worker_id="w1", slots=2, gpu_utilization=0.5, gpu_source=source)
    explained = explained_from_wire(scheduler_pb2.DecisionRecord(considered=[considered]))
    assert ("GPU" in shown(candidates_table(explained), 200)) == has_column
    assert json.loads(json.dumps(explained_json(explained)))["considered"][0]["gpu_utilization"] == 0.5
