"""A size such as 8 or 0.5 gets a message with the cause wherever it is given, and keeps the meaning that it had."""

import json

import pytest
from fork_server import run
from local_cluster import clean_environment
from managed_cluster import managed_cluster
from serve_process import ROOST, running, serving
from unique_ports import free_port

from roost.cluster.sizes import missing_unit
from roost.coordinator.settings import CoordinatorSettings
from roost.gateway.settings import GatewaySettings
from roost.infra.catalogue_file import read_catalogue
from roost.infra.process.startup import CannotStart
from roost.infra.settings import BadSettings, parse_settings
from roost.worker.settings import WorkerSettings

SERVER = '[models.mine]\nsource = "http://127.0.0.1:{port}/v1#mine"\nsize = {size}\n'
SIMULATED = '[models.tiny]\nengine = "simulated"\nsource = "published"\nsize = 4\n'


def roost(*words):
    return run("roost.cli", *map(str, words), environment=clean_environment())


@pytest.fixture
def catalogue(tmp_path):
    path = tmp_path / "models.toml"
    path.write_text(SIMULATED)
    return path


@pytest.mark.parametrize("name", ["memory", "host_memory", "state_memory", "conversation_disk"])
@pytest.mark.parametrize(("written", "size_bytes"), [("81", 81), ("0.51", 0)])
def test_a_workers_variable_warns_once_and_keeps_its_value(monkeypatch, capsys, name, written, size_bytes):
    monkeypatch.setenv(f"ROOST_WORKER_{name.upper()}", written)
    for _ in range(2):
        assert getattr(parse_settings(WorkerSettings, {}), name) == size_bytes
    printed = capsys.readouterr()
    assert printed.err.count(f"{name}: {missing_unit(written)}") == 1
    assert printed.out == ""


def test_a_disk_budget_without_a_unit_warns_and_deletes_nothing(monkeypatch, capsys):
    monkeypatch.setenv("ROOST_WORKER_DISK_BUDGET", "200")
    assert parse_settings(WorkerSettings, {}).disk_budget == 0
    assert missing_unit(200) in capsys.readouterr().err


def test_a_misspelt_shared_budget_names_the_right_form():
    with pytest.raises(BadSettings, match="shared:"):
        parse_settings(WorkerSettings, {"memory": "share:8GB"})


@pytest.mark.parametrize(
    ("kind", "name", "written"),
    [
        (WorkerSettings, "request_memory", "82"),
        (WorkerSettings, "lmcache_memory", "82"),
        (GatewaySettings, "request_memory", "83"),
        (GatewaySettings, "max_body_bytes", "83"),
        (CoordinatorSettings, "record_bytes", "84"),
    ],
)
def test_a_size_below_its_range_is_rejected_with_the_cause(capsys, kind, name, written):
    with pytest.raises(BadSettings, match=name):
        parse_settings(kind, {name: written})
    assert missing_unit(written) in capsys.readouterr().err


def test_zero_and_real_counts_of_bytes_get_no_warning(capsys):
    parse_settings(WorkerSettings, {"memory": "300000000", "conversation_disk": "0", "state_memory": "512B"})
    parse_settings(GatewaySettings, {"max_body_bytes": "65536"})
    assert capsys.readouterr().err == ""


def test_a_fraction_in_a_catalogue_is_rejected_with_the_cause(catalogue):
    catalogue.write_text(SERVER.format(port=free_port(), size=0.5))
    with pytest.raises(CannotStart) as raised:
        read_catalogue(catalogue, "--models")
    assert missing_unit(0.5) in str(raised.value)


@pytest.mark.slow
def test_serve_warns_of_its_flag_and_of_a_models_size_but_not_of_a_simulated_one(tmp_path, catalogue):
    catalogue.write_text(SIMULATED + SERVER.format(port=free_port(), size=7))
    with serving(tmp_path, catalogue, "--memory=8") as served:
        assert served.complete("tiny").status_code == 200
        printed = served.server.output.read_text()
    assert missing_unit(8) in printed
    assert missing_unit(7) in printed
    assert missing_unit(4) not in printed


@pytest.mark.slow
def test_up_warns_of_its_flag(tmp_path, catalogue):
    words = [
        "--workers=1",
        f"--models={catalogue}",
        "--base-worker-port=0",
        "--no-metrics",
        f"--state-dir={tmp_path / 'state'}",
    ]
    with running(tmp_path, [*ROOST, "up", "--memory=0.5", *words]) as served:
        assert missing_unit(0.5) in served.server.output.read_text()


@pytest.mark.slow
def test_init_warns_of_a_workers_flag(tmp_path):
    done = roost("init", "--dir", tmp_path / "cluster", "--host=127.0.0.1", "--no-start", "--worker", "--memory", "8")
    assert done.returncode == 0, done.stderr
    assert missing_unit(8) in done.stderr


@pytest.mark.slow
def test_adding_a_model_warns_and_so_does_the_doctor(tmp_path, catalogue):
    add = ("models", "add", "mine", "--source=path:/absent.gguf", "--set=size=8")
    assert missing_unit(8) in roost(*add, f"--models={catalogue}").stderr
    with managed_cluster(tmp_path) as cluster:
        assert missing_unit(8) in roost(*add, "--cluster", f"--coordinator={cluster.address}").stderr
        done = roost("doctor", "--json", f"--models={catalogue}", f"--coordinator={cluster.address}")
    assert any(missing_unit(8) in str(value) for each in json.loads(done.stdout)["findings"] for value in each.values())
