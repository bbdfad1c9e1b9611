"""`roost state`, `top` and `explain` show storage tiers, and nothing about them where none is used."""

import io
import json
from dataclasses import replace

import pytest
from rich.console import Console
from tier_reports import GB, many_sleepers, tiered_worker

from roost.cli.output.json_views import state_json
from roost.cli.output.tables import state_view
from roost.cli.subcommands.explain import candidates_table, explained_json
from roost.cli.top.rows import gpu_rows, model_rows, worker_rows
from roost.client import StorageTier, StoredModel
from roost.client.codec import cluster_state_from_wire
from roost.client.explain import explained_from_wire
from roost.cluster.memory.pools import Footprint, MemoryPool
from roost.cluster.worker_state import WorkerState
from roost.infra.codec.catalogue import catalogue_model_to_wire
from roost.infra.codec.workers import state_to_wire
from roost.v1 import scheduler_pb2

WORKER = tiered_worker("w1")


def cluster_of(state, liveness=scheduler_pb2.LIVENESS_LIVE):
    worker = scheduler_pb2.WorkerView(report=state_to_wire(state), liveness=liveness)
    models = [scheduler_pb2.ModelView(model=catalogue_model_to_wire(model)) for model in state.catalogue or ()]
    return cluster_state_from_wire(scheduler_pb2.GetClusterStateResponse(workers=[worker], models=models))


def shown(renderable, width=80):
    written = io.StringIO()
    Console(file=written, width=width).print(renderable)
    return written.getvalue()


def test_state_has_a_row_for_each_tier_in_80_columns():
    lines = shown(state_view(cluster_of(WORKER))).partition("TIER")[2].splitlines()
    rows = {line.split()[1]: line for line in lines if "w1" in line}
    assert list(rows) == ["fetching", "asleep", "adapter", "disk"]
    assert "llama-70b (25%)" in rows["fetching"]
    assert "gemma-4b" in rows["asleep"]


@pytest.mark.parametrize("state", [cluster_of(WorkerState("w1")), cluster_of(WORKER, scheduler_pb2.LIVENESS_DEAD)])
def test_state_has_no_tier_table_without_a_live_worker_that_stores_models(state):
    assert "TIER" not in shown(state_view(state))


def test_state_counts_the_models_that_it_does_not_name():
    stored = {f"model-{number}": StoredModel(StorageTier.DISK, GB) for number in range(1000)}
    text = shown(state_view(cluster_of(replace(WORKER, stored=stored))), 200)
    assert "1000.0 GB" in text
    assert text.count("model-") == 8
    assert "992" in text


def test_json_has_stored_models_speeds_bases_and_download_sizes():
    plain = json.loads(json.dumps(state_json(cluster_of(WORKER))))
    [worker] = plain["workers"]
    assert worker["stored"][0] == {"name": "llama-70b", "tier": "fetching", "size_bytes": 40 * GB, "done_bytes": 10 * GB}
    assert [each["tier"] for each in worker["stored"]] == ["fetching", "asleep", "adapter", "disk"]
    assert worker["fetch_rates"]["hub_bytes_per_s"] == 8e7
    models = {model["name"]: model for model in plain["models"]}
    assert (models["sql"]["base"], models["smollm2"]["download_bytes"]) == ("qwen3-8b", GB)


def test_top_details_name_the_tiers_of_a_worker_and_of_a_model():
    state = cluster_of(WORKER)
    [worker] = worker_rows(state, {})
    assert any("asleep" in line and "gemma-4b" in line for line in worker.details)
    details = {row.name: "\n".join(row.details) for row in model_rows(state)}
    assert "w1 (25%)" in details["llama-70b"]
    assert "qwen3-8b" in details["sql"]
    assert "w1" in details["sql"]


@pytest.mark.parametrize("tier", ["peer", ""])
def test_explain_has_a_tier_column_only_if_the_scheduler_names_tiers(tier):
    explained = explained_from_wire(scheduler_pb2.DecisionRecord(considered=[scheduler_pb2.ConsideredWorker(worker_id="w1", tier=tier)]))
    text = shown(candidates_table(explained), 200)
    assert ("TIER" in text, "peer" in text) == (bool(tier), bool(tier))
    assert explained_json(explained)["considered"][0]["tier"] == tier


def test_thirty_sleepers_take_a_row_for_each_place_with_its_wake_times():
    state = cluster_of(replace(WORKER, stored=many_sleepers(30)))
    in_ram, cached, on_disk = [line for line in shown(state_view(state), 300).splitlines() if "asleep" in line]
    assert ("RAM" in in_ram, "0.4-1.4 s" in in_ram, "model-003 (parked)" in in_ram) == (True,) * 3
    assert ("page cache" in cached, "0.8-1.8 s" in cached, "disk" in on_disk, "8.0-9.0 s" in on_disk) == (True,) * 4
    [worker] = worker_rows(state, {})
    assert len([line for line in worker.details if "asleep" in line]) == 3


def test_json_and_top_say_where_a_sleepers_weights_are():
    state = cluster_of(WORKER)
    sleeper = state_json(state)["workers"][0]["stored"][1]
    assert sleeper.items() >= {"weights_in": "page_cache", "file_bytes": 8 * GB, "is_parked": True, "wake_s": 1.7}.items()
    [details] = ["\n".join(row.details) for row in model_rows(state) if row.name == "gemma-4b"]
    assert ("page cache" in details, "1.7 s" in details) == (True, True)


def test_a_gpus_details_name_the_sleepers_that_hold_its_memory():
    pools = tuple(MemoryPool(name, 80 * GB) for name in ("host", "gpu0", "gpu1"))
    stored = {
        name: StoredModel(StorageTier.ASLEEP, 4 * GB + gpu_bytes, footprint=Footprint(1, gpu_bytes, 4 * GB, (1,)))
        for name, gpu_bytes in (("sleeper", 2 * GB), ("parked", 0))
    }
    first, second = ("\n".join(row.details) for row in gpu_rows(cluster_of(WorkerState("w1", pools=pools, stored=stored))))
    assert ("sleeper" in first, "sleeper" in second, "parked" in second) == (False, True, False)
