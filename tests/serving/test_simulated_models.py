"""The built-in simulated models have the names of real ones, so they are listed only where a user wants them."""

import json
import socket
from contextlib import ExitStack, suppress

import pytest
from fork_server import run
from local_cluster import clean_environment
from stored_releases import FIXTURES
from unique_ports import free_ports

from roost.cluster.view import ClusterView
from roost.cluster.worker_state import CatalogueModel, WorkerState
from roost.infra.catalogue_file import read_catalogue


def roost(*words):
    done = run("roost.cli", *words, "--json", environment=clean_environment())
    assert done.returncode == 0, done.stderr
    return json.loads(done.stdout)


@pytest.mark.slow
def test_simulated_models_are_served_by_name_and_listed_only_while_loaded(make_cluster):
    cluster = make_cluster(worker_args=("--memory", "80GB", "--time-scale", "0.001"))
    cluster.start_coordinator()
    cluster.start_worker("worker-1")
    cluster.await_live(1)
    at = ("--coordinator", cluster.address)
    assert not any(each["simulated"] for each in roost("models", *at)["models"])
    assert roost("schedule", "llama-7b", *at)["worker_id"] == "worker-1"
    assert roost("generate", "opt-1.3b", "Hello", "--max-tokens", "3", *at)["text"]
    roost("load", "phi-2", *at)
    cluster.await_state(lambda state: len(state.workers[0].report.loaded_models) == 2)
    assert {each["name"] for each in roost("models", *at)["models"] if each["simulated"]} == {"opt-1.3b", "phi-2"}


def test_a_users_model_or_alias_wins_over_an_unlisted_one():
    view = ClusterView(catalogue=read_catalogue(None, "").catalogue_models())
    assert view.model("mistral-7b").is_simulated
    own = (CatalogueModel("mistral-7b", "openai", 0), CatalogueModel("mine", "openai", 0, aliases=("phi-2",)))
    view.apply(WorkerState("a", catalogue=own), 0.0, is_streamed=True)
    assert view.catalogue()["mistral-7b"] == own[0]
    assert view.resolve_alias("phi-2") == "mine"


def test_simulated_models_of_a_users_catalogue_are_listed():
    view = ClusterView(catalogue=read_catalogue(None, "").catalogue_models())
    own = read_catalogue(FIXTURES / "92a9d07/models.toml", "").catalogue_models()
    view.apply(WorkerState("a", catalogue=own), 0.0, is_streamed=True)
    assert view.catalogue()["opt-1.3b"].is_simulated


@pytest.mark.slow
def test_up_moves_the_gateway_off_ports_that_were_not_chosen(tmp_path):
    base = free_ports(83)
    with ExitStack() as held:
        for port in (8080, 9080, base + 82):
            blocker = held.enter_context(socket.socket())
            blocker.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            with suppress(OSError):  # in use already, which serves as well
                blocker.bind(("127.0.0.1", port))
                blocker.listen()
        ports = ("--coordinator-port", str(base), "--base-worker-port", str(base), "--base-metrics-port", str(base + 2))
        up = ("up", "--workers", "1", "--duration", "0.1", "--log-dir", str(tmp_path), *ports)
        summary = roost(*up, "--memory", "3GB", "--model", "opt-1.3b", "--max-tokens", "2")
        assert summary["gateway"] not in {None, "127.0.0.1:8080"}
        assert summary["ended_early"] == []
        assert summary["first_request"]["text"]
        assert run("roost.cli", *up, "--gateway-port", "8080", environment=clean_environment()).returncode != 0
