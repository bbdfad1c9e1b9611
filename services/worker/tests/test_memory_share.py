"""A worker's share of the machine, and the remedy for a model that exceeds it."""

import re

import pytest

from roost.cluster.memory.pools import Holding
from roost.cluster.model_spec import ModelSpec
from roost.infra.process import memory_limit
from roost.infra.process.deployment import Deployment
from roost.infra.settings import BadSettings, parse_settings
from roost.worker import shared_budget
from roost.worker.recipes.memory_remedy import RamSetup, memory_remedy
from roost.worker.settings import WorkerSettings

GB = 10**9
GGUF = ModelSpec("m", "llama-server", "path:/m.gguf", grows_context=True)


def imitate(monkeypatch, machine, limit):
    for module in (memory_limit, shared_budget):
        monkeypatch.setattr(module, "physical_memory_bytes", lambda: machine * GB)
        monkeypatch.setattr(module, "machine_memory_bytes", lambda *_: limit * GB)
    monkeypatch.setattr(memory_limit, "virtual_machine", lambda _: "")
    monkeypatch.setattr(memory_limit, "containers_memory_bytes", lambda _: machine * GB)


@pytest.mark.parametrize(("share", "limit", "budget"), [("1/3", 30, 6), ("1/1", 30, 18), ("1/3", 5, 3), ("7GB", 30, 7)])
def test_a_stated_size_or_fraction_is_the_workers_own(monkeypatch, share, limit, budget):
    imitate(monkeypatch, 30, limit)
    settings = parse_settings(WorkerSettings, {"memory": share})
    assert (settings.memory_budget_bytes, settings.shared_budget) == (budget * GB, None)


@pytest.mark.parametrize(
    ("given", "limit", "total", "own"),
    [
        ({"memory": "shared"}, 30, 18, 18),
        ({"memory": " Shared: 20 GB"}, 30, 20, 20),
        ({"host_memory": "shared:20GB"}, 30, 20, 20),
        ({"memory": "shared"}, 5, 18, 4),
        ({"memory": "shared", "host_memory": "2GB"}, 30, 18, 2),
    ],
)
@pytest.mark.parametrize("is_variable", [False, True])
def test_a_worker_may_hold_all_of_a_shared_budget_within_its_own_limits(monkeypatch, given, limit, total, own, is_variable):
    imitate(monkeypatch, 30, limit)
    for name, value in given.items() if is_variable else ():
        monkeypatch.setenv(f"ROOST_WORKER_{name.upper()}", value)
    settings = parse_settings(WorkerSettings, {} if is_variable else given)
    assert (settings.shared_budget.total_bytes, settings.memory_budget_bytes) == (total * GB, own * GB)


def test_a_flag_with_a_size_replaces_a_shared_budget_from_the_environment(monkeypatch):
    monkeypatch.setenv("ROOST_WORKER_MEMORY", "shared")
    assert parse_settings(WorkerSettings, {"memory": "1GB"}).shared_budget is None


@pytest.mark.parametrize("share", ["1/0", "1/", "2/3", "1/x", "shared:", "shared 8GB", "shared:lots", "shared:8"])
def test_another_fraction_or_shared_budget_is_rejected(share):
    with pytest.raises(BadSettings, match="ROOST_WORKER_MEMORY"):
        parse_settings(WorkerSettings, {"memory": share})


LINUX = RamSetup(Deployment.COMPOSE, 16 * GB, is_shared=True)
SETTINGS = ("ROOST_WORKER_MEMORY", "ROOST_WORKER_LIMIT", "--memory", "ROOST_WORKER_HOST_MEMORY", "workers.resources", "Docker Desktop")


@pytest.mark.parametrize(
    ("setup", "named"),
    [
        (LINUX, {"ROOST_WORKER_MEMORY"}),
        (LINUX._replace(limit_bytes=4 * GB), {"ROOST_WORKER_LIMIT"}),
        (LINUX._replace(machine_bytes=8 * GB, virtual_machine="in Docker Desktop"), {"Docker Desktop"}),
        (LINUX._replace(machine_bytes=8 * GB), set()),
        (RamSetup(Deployment.COMMAND_LINE, 16 * GB), {"--memory"}),
        (RamSetup(Deployment.COMMAND_LINE, 16 * GB, stated_host_bytes=GB), {"ROOST_WORKER_HOST_MEMORY"}),
        (
            RamSetup(Deployment.COMMAND_LINE, 16 * GB, stated_bytes=GB, stated_host_bytes=GB),
            {"ROOST_WORKER_HOST_MEMORY", "ROOST_WORKER_MEMORY"},
        ),
        (RamSetup(Deployment.KUBERNETES, 64 * GB, limit_bytes=16 * GB), {"workers.resources"}),
    ],
)
def test_a_remedy_names_only_the_setting_that_applies(setup, named):
    remedy = memory_remedy(GGUF, Holding(11 * GB), setup)
    assert {setting for setting in SETTINGS if setting in remedy} == named
    assert "context_tokens" not in remedy


@pytest.mark.parametrize("needed", [10 * GB, 13_950_000_000])
def test_the_budget_that_a_remedy_proposes_holds_the_model_and_fits_the_machine(monkeypatch, needed):
    imitate(monkeypatch, 16, 16)
    proposed = re.search(r"ROOST_WORKER_MEMORY=(\S+)", memory_remedy(GGUF, Holding(needed), LINUX))[1]
    assert needed <= parse_settings(WorkerSettings, {"memory": proposed}).memory_budget_bytes <= 14 * GB


@pytest.mark.parametrize(
    ("setup", "named"),
    [
        (RamSetup(Deployment.LOCAL_CLUSTER, 16 * GB, stated_bytes=2 * GB), "--memory shared:7.7GB"),
        (RamSetup(Deployment.COMMAND_LINE, 16 * GB, stated_bytes=10 * GB, reserved_bytes=4 * GB), "--memory 12.1GB"),
        (RamSetup(Deployment.COMPOSE, 16 * GB, default_bytes=9 * GB, stated_bytes=8), "ROOST_WORKER_MEMORY=shared "),
        (RamSetup(Deployment.COMPOSE, 8 * GB, "in WSL"), " 10 GB"),
        (RamSetup(Deployment.COMMAND_LINE, 8 * GB, "in WSL"), " 13 GB"),
    ],
    ids=["several workers", "LMCache", "the default is enough", "Compose in a VM", "60% of a VM"],
)
def test_a_proposed_size_works_as_it_stands(setup, named):
    assert named in memory_remedy(GGUF, Holding(7 * GB), setup)


def test_a_size_that_is_far_above_the_file_is_named():
    assert "`size`" in memory_remedy(ModelSpec("m", "llama-server", "path:/m.gguf", size_bytes=11 * GB), Holding(11 * GB), LINUX, GB)


def test_a_simulated_model_is_not_held_against_the_machine():
    assert "--memory 140GB" in memory_remedy(ModelSpec("m", "simulated", "published", size_bytes=140 * GB), Holding(140 * GB), LINUX)


def test_a_stated_context_is_named():
    entry = ModelSpec("m", "llama-server", "path:/m.gguf", context_tokens=100_000)
    assert "context_tokens" in memory_remedy(entry, Holding(11 * GB), LINUX)
