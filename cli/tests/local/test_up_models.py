"""`roost up` and `roost doctor` with a folder of models, and `roost up` with a server to adopt."""

import json
from pathlib import Path

import pytest

from roost.cli.local.process_specs import ClusterOptions, Mode, cluster_processes
from roost.cluster.errors import InvalidField
from roost.infra.catalogue_file import read_catalogue

URL = "http://127.0.0.1:1"


def values_of(flag, **options):
    specs = cluster_processes(ClusterOptions(host="127.0.0.1", coordinator_port=9000, base_worker_port=8000, metrics_port=None, **options))
    return {spec.name: spec.arguments[spec.arguments.index(flag) + 1] for spec in specs if flag in spec.arguments}


def test_only_the_first_worker_adopts():
    assert values_of("--adopt", workers=3, adopt=URL, models="m.toml") == {"worker-1": URL}


def test_schedulers_of_an_adopting_cluster_list_no_built_in_models():
    catalogues = values_of("--models", workers=1, adopt=URL, mode=Mode.HYBRID)
    assert {name: len(read_catalogue(Path(path), "")) for name, path in catalogues.items()} == {"coordinator": 0, "sidecar-1": 0}


def test_further_workers_need_models_of_their_own():
    with pytest.raises(InvalidField) as caught:
        values_of("--adopt", workers=2, adopt=URL)
    assert caught.value.field == "workers"


async def test_up_rejects_a_folder_without_models_before_it_starts_anything(roost, tmp_path):
    assert (await roost("up", "--models", str(tmp_path), "--log-dir", str(tmp_path / "logs"))).code == 2
    assert not (tmp_path / "logs").exists()


async def test_doctor_warns_of_a_skipped_file(roost, tmp_path, dead_address):
    for name in ("good.gguf", "half-00001-of-00002.gguf"):
        (tmp_path / name).write_bytes(b"x")
    outcome = await roost("doctor", "-c", dead_address, "--timeout", "0.2", "--models", str(tmp_path), "--json")
    (finding,) = [each for each in json.loads(outcome.out)["findings"] if str(tmp_path) in each["what"]]
    assert "half-00002-of-00002.gguf" in finding["what"]
