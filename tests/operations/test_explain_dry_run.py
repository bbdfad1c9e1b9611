"""`roost schedule` followed by `roost explain ID`."""

import json

import pytest
from fork_server import run
from local_cluster import clean_environment


@pytest.mark.slow
def test_a_dry_run_can_be_explained_until_a_real_request_takes_its_id(make_cluster, simulated_models):
    cluster = make_cluster(models_file=simulated_models)
    cluster.start_coordinator()
    cluster.start_worker("worker-1")
    cluster.await_live(1)

    def roost(*words):
        return json.loads(run("roost.cli", *words, "--json", "--coordinator", cluster.address, environment=clean_environment()).stdout)

    decision = roost("schedule", "sim-a")
    (explained,) = roost("explain", decision["request_id"])["decisions"]
    assert explained["decision"] == decision
    assert [each["worker_id"] for each in explained["considered"]] == ["worker-1"]
    assert cluster.state().total_requests == 0

    roost("schedule", "missing", "--request-id", "rejected")
    assert roost("explain", "rejected")["decisions"][0]["refusal"]["reason"] == "UNKNOWN_MODEL"

    roost("schedule", "sim-a", "--reserve", "--request-id", decision["request_id"])
    assert [each["decision"]["dry_run"] for each in roost("explain", decision["request_id"])["decisions"]] == [False]
