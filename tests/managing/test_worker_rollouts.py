"""Rollouts of real processes, stopped as a pod is. The model server is a stand-in, whose start waits or fails while a file exists."""

import json
import sys
from collections import defaultdict
from contextlib import ExitStack
from pathlib import Path

import httpx
import pytest
from hang_timeout import HANG_TIMEOUT_S
from secured_cluster import Cluster, clean_environment, run, wait_until
from unique_ports import free_port

from roost.cluster.readiness import READY_SERVICE
from roost.infra.health_call import check_health
from roost.infra.process.rollout import MARK

pytestmark = pytest.mark.slow
SERVER = Path(__file__).parents[1] / "support/stand_ins/chatty_server.py"
START = (
    'while [ -e "$PLACE/hold" ]; do sleep 0.05; done; if [ -e "$PLACE/broken" ] || [ $1 = bad ]; then echo no such flag; exit 2; fi; '
    f'echo $1 >>"$PLACE/starts"; exec {sys.executable} {SERVER} $0'
)


class Pods(Cluster):
    def write_models(self, flag="good", more="", file="models.toml"):
        command = json.dumps(["sh", "-c", START, "{port}", flag])
        (self.folder / "new.toml").write_text(f'[models.chat]\ncommand = {command}\nsize = "100MB"\n{more}\n')
        (self.folder / "new.toml").replace(self.folder / file)

    def coordinator(self, *flags):
        self.start("coordinator", "--models=models.toml", *flags)

    def pod(self, service, name, *flags):
        (self.folder / name).mkdir(exist_ok=True)
        self.start(service, *flags, name=name, environment=dict.fromkeys(("TMPDIR", "PLACE"), str(self.folder / name)))

    def worker(self, name, *flags):
        flags = flags or (f"--coordinator-port={self.ports['coordinator']}",)
        self.pod("worker", name, f"--node-id={name}", "--models=models.toml", f"--state-dir={name}", f"--models-dir={name}", *flags)
        wait_until(lambda: check_health(self.address(name), deadline_s=HANG_TIMEOUT_S).is_serving)

    def terminate(self, name):
        (self.folder / name / MARK).touch()
        self.processes[name].terminate()

    def replace(self, name, *flags):
        self.terminate(name)
        self.processes[name].wait(HANG_TIMEOUT_S)
        self.worker(name, *flags)

    def is_ready(self, name):
        return check_health(self.address(name), service=READY_SERVICE, deadline_s=HANG_TIMEOUT_S).is_serving

    def roost(self, *words, scheduler="coordinator"):
        return run("roost.cli", *words, "--coordinator", self.address(scheduler), environment=clean_environment(), folder=self.folder)

    def state_of(self, name, **options):
        workers = json.loads(self.roost("state", "--json", **options).stdout)["workers"]
        return defaultdict(str, next((each for each in workers if each["node_id"] == name), {}))

    def load(self, *names, **options):
        for name in names:
            wait_until(lambda name=name: not self.roost("load", "chat", "--worker", name, **options).returncode)

    def starts(self, name):
        file = self.folder / name / "starts"
        return file.read_text().split() if file.exists() else []

    def metrics(self, name):
        return httpx.get(f"http://127.0.0.1:{self.metrics_ports[name]}/metrics", trust_env=False).text


@pytest.fixture
def pods(tmp_path):
    with ExitStack() as cleanup:
        made = Pods(tmp_path, cleanup)
        made.write_models()
        yield made


def two_workers(pods, *holders, names=("w-0", "w-1")):
    pods.coordinator()
    for name in names:
        pods.worker(name)
        wait_until(lambda name=name: pods.is_ready(name))
    pods.load(*holders)


@pytest.mark.e2e
def test_the_replacement_loads_first_and_the_successor_is_ready_only_with_its_model(pods):
    two_workers(pods, "w-1")
    (pods.folder / "w-0/hold").touch()
    pods.terminate("w-1")
    wait_until(lambda: pods.state_of("w-0")["models"])
    assert pods.roost("generate", "chat", "Hi", "--max-tokens=1").returncode == 0  # only w-1 can answer
    assert pods.state_of("w-1")["readiness"] == "leaving"
    (pods.folder / "w-0/hold").replace(pods.folder / "w-1/hold")
    assert pods.processes["w-1"].wait(HANG_TIMEOUT_S) == 0

    pods.worker("w-1")
    wait_until(lambda: pods.state_of("w-1")["readiness"] == "restoring")
    assert not pods.is_ready("w-1")
    (pods.folder / "w-1/hold").unlink()
    wait_until(lambda: pods.is_ready("w-1"))
    assert (len(pods.starts("w-0")), len(pods.starts("w-1"))) == (1, 2)

    pods.processes["w-1"].terminate()  # no rollout, so nothing is restored
    pods.processes["w-1"].wait(HANG_TIMEOUT_S)
    pods.worker("w-1")
    wait_until(lambda: pods.is_ready("w-1"))
    assert pods.state_of("w-1")["models"] == []


@pytest.mark.parametrize("way_out", ["repair", "unload", "removal"])
@pytest.mark.sweep(1)
def test_a_model_that_worked_and_now_fails_blocks_the_rollout_through_restarts(pods, way_out):
    two_workers(pods, "w-0", "w-1")
    (pods.folder / "w-1/broken").touch()
    for _ in range(2):
        pods.replace("w-1")
        wait_until(lambda: pods.state_of("w-1")["readiness"] == "blocked")
    assert not pods.is_ready("w-1")
    assert "no such flag" in pods.roost("doctor").stdout
    wait_until(lambda: 'roost_rollout_stopped{model="chat"} 1' in pods.metrics("w-1"))
    if way_out == "repair":
        (pods.folder / "w-1/broken").unlink()
        pods.write_models("better")
    elif way_out == "unload":
        pods.roost("unload", "chat", "--worker", "w-1").check_returncode()
    else:
        pods.write_models(more='workers = ["w-0"]')
    wait_until(lambda: pods.is_ready("w-1"))


def test_a_model_that_was_broken_before_blocks_nothing(pods):
    pods.write_models("bad", "min_copies = 2")
    two_workers(pods)
    pods.replace("w-1")
    wait_until(lambda: pods.is_ready("w-1"))


def test_without_a_record_a_worker_waits_for_the_minimum_of_a_model_that_works(pods):
    pods.write_models(more="min_copies = 2")
    two_workers(pods, "w-0", names=["w-0"])
    (pods.folder / "w-1").mkdir()
    (pods.folder / "w-1/hold").touch()
    pods.worker("w-1")
    wait_until(lambda: pods.state_of("w-1")["models"])
    assert not pods.is_ready("w-1")
    (pods.folder / "w-1/hold").unlink()
    wait_until(lambda: pods.is_ready("w-1"))


def test_two_pools_with_all_of_a_models_replicas_stop_one_after_the_other(pods):
    two_workers(pods, "a-0", "b-0", names=("a-0", "b-0"))
    (pods.folder / "a-0/hold").touch()
    pods.terminate("b-0")
    pods.replace("a-0")
    wait_until(lambda: pods.state_of("a-0")["readiness"] == "restoring")
    assert pods.roost("generate", "chat", "Hi", "--max-tokens=1").returncode == 0
    (pods.folder / "a-0/hold").unlink()
    assert pods.processes["b-0"].wait(HANG_TIMEOUT_S) == 0


def test_a_sidecar_loads_the_replacement_without_a_coordinator(pods):
    seed = free_port()
    for name, port in (("w-0", seed), ("w-1", free_port())):
        grpc_port = free_port()
        pods.start(
            "gossip", f"--node-id={name}", f"--port={port}", f"--grpc-port={grpc_port}", f"--seeds=127.0.0.1:{seed}", name=f"s{name}"
        )
        pods.ports[f"s{name}"] = grpc_port
        pods.worker(name, "--coordinator-host=", f"--sidecar={pods.address(f's{name}')}")
    pods.load("w-1", scheduler="sw-0")
    wait_until(lambda: pods.state_of("w-0", scheduler="sw-1").get("liveness") == "live")
    pods.terminate("w-1")
    assert pods.processes["w-1"].wait(HANG_TIMEOUT_S) == 0
    assert pods.starts("w-0") == ["good"]


def test_a_rolling_restart_waits_for_models_and_stops_at_one_that_fails(pods):
    two_workers(pods, "w-0")
    pods.roost("restart", "--rolling").check_returncode()
    assert (len(pods.starts("w-0")), len(pods.starts("w-1"))) == (2, 2)
    (pods.folder / "w-0/broken").touch()
    done = pods.roost("restart", "--rolling")
    assert (bool(done.returncode), "no such flag" in done.stderr, len(pods.starts("w-1"))) == (True, True, 2)


def test_a_change_of_a_shared_file_takes_turns_and_a_bad_one_reaches_one_replica(pods):
    two_workers(pods, "w-0", "w-1")
    pods.write_models("bad")
    wait_until(lambda: any("model_change_failed" in pods.log(name) for name in ("w-0", "w-1")))
    wait_until(lambda: all(pods.log(name).count("changed=['chat']") for name in ("w-0", "w-1")))
    wait_until(lambda: "no such flag" in pods.roost("models", "show", "chat").stdout)
    wait_until(lambda: sorted(map(len, map(pods.starts, ("w-0", "w-1")))) == [1, 2])
    pods.write_models("better")
    wait_until(lambda: pods.starts("w-0")[-1] == pods.starts("w-1")[-1] == "better")


def edit_file_of(pods, name, flag):
    """Only w-0 shares the coordinator's file, since Kubernetes updates each pod's copy of a ConfigMap at another time."""
    edits = pods.log(name).count("changed=['chat']")
    pods.write_models(flag, file="models.toml" if name == "w-0" else "late.toml")
    wait_until(lambda: pods.log(name).count("changed=['chat']") > edits)
    pods.roost("state").check_returncode()  # it takes long enough for a wrong turn to show


def hold_trial_on_first_worker(pods, flag):
    pods.write_models(file="late.toml")
    two_workers(pods, "w-0", names=["w-0"])
    pods.worker("w-1", f"--coordinator-port={pods.ports['coordinator']}", "--models=late.toml")
    pods.load("w-1")
    (pods.folder / "w-0/hold").touch()
    edit_file_of(pods, "w-0", flag)
    wait_until(lambda: "model_unloaded" in pods.log("w-0"))
    edit_file_of(pods, "w-1", flag)


@pytest.mark.parametrize("flag", ["good", "better"], ids=["undo", "correction"])
@pytest.mark.sweep(1)
def test_a_worker_whose_file_is_late_does_not_try_the_entry_that_has_failed(pods, flag):
    hold_trial_on_first_worker(pods, "bad")
    (pods.folder / "w-0/hold").unlink()
    wait_until(lambda: pods.log("w-0").count("model_loaded") == 2)
    for name in ("w-0", "w-1"):
        edit_file_of(pods, name, flag)
    wait_until(lambda: pods.starts("w-0")[-1] == pods.starts("w-1")[-1] == flag)
    assert "model_load_failed" not in pods.log("w-1")


@pytest.mark.parametrize("undone", ["bad", "other"])
@pytest.mark.sweep(1)
def test_an_undo_during_a_trial_and_a_bad_edit_after_it_leave_the_last_replica_up(pods, undone):
    hold_trial_on_first_worker(pods, undone)
    for flag in ("good", "bad"):
        for name in ("w-0", "w-1"):
            edit_file_of(pods, name, flag)
    (pods.folder / "w-0/hold").unlink()
    wait_until(lambda: "model_change_failed" in pods.log("w-0") and pods.state_of("w-0")["loaded_models"])
    assert pods.roost("generate", "chat", "Hi", "--max-tokens=1").returncode == 0
    assert "model_unloaded" not in pods.log("w-1")


def test_a_gateway_is_ready_only_with_its_keys_and_stops_only_once_its_records_are_stored(pods):
    port, http_port = free_port(), free_port()
    pods.pod("gateway", "gateway", f"--cluster=127.0.0.1:{port}", f"--http-port={http_port}", "--require-keys", "--state-dir=gateway")
    assert check_health(pods.address("gateway"), deadline_s=HANG_TIMEOUT_S).is_serving
    assert not pods.is_ready("gateway")

    def start_coordinator():
        pods.coordinator(f"--port={port}", "--database=roost.db")
        pods.ports["coordinator"] = port

    def chat():
        body, headers = (
            {"model": "chat", "stream": True, "messages": [{"role": "user", "content": "Hi"}]},
            {"authorization": f"Bearer {key}"},
        )
        url = f"http://127.0.0.1:{http_port}/v1/chat/completions"
        return httpx.post(url, json=body, headers=headers, timeout=HANG_TIMEOUT_S, trust_env=False).status_code

    start_coordinator()
    wait_until(lambda: pods.is_ready("gateway"))
    pods.worker("w-0")
    key = pods.roost("api-keys", "create", "app").stdout.strip()
    assert chat() == 200
    pods.processes["coordinator"].kill()
    assert chat() == 200
    pods.terminate("gateway")
    wait_until(lambda: "waiting_for_database" in pods.log("gateway"))
    start_coordinator()
    assert pods.processes["gateway"].wait(HANG_TIMEOUT_S) == 0
    assert pods.roost("usage", "--by", "key", "--csv").stdout.splitlines()[-1].startswith("app,2,")


def test_a_change_does_not_restart_the_last_replica_during_another_workers_rollout(pods):
    two_workers(pods, "w-0", "w-1")
    pods.terminate("w-1")
    pods.processes["w-1"].wait(HANG_TIMEOUT_S)
    pods.write_models("bad")
    wait_until(lambda: "changed=['chat']" in pods.log("w-0"))
    pods.worker("w-1")
    wait_until(lambda: pods.state_of("w-1")["readiness"] == "blocked")
    (pods.folder / "w-1/hold").touch()
    pods.write_models("better")
    wait_until(lambda: pods.state_of("w-1")["models"] and pods.log("w-0").count("changed=['chat']") == 2)
    assert "model_unloaded" not in pods.log("w-0")
    (pods.folder / "w-1/hold").unlink()
    wait_until(lambda: pods.starts("w-0") == pods.starts("w-1") == ["good", "better"])


def test_too_little_memory_blocks_the_first_worker(pods):
    two_workers(pods, "w-0", "w-1")
    pods.replace("w-1", f"--coordinator-port={pods.ports['coordinator']}", "--memory=50MB")
    wait_until(lambda: pods.state_of("w-1")["readiness"] == "blocked")


def test_a_replica_that_is_restarting_for_a_change_is_restored_too(pods):
    two_workers(pods, "w-0", names=["w-0"])
    (pods.folder / "w-0/hold").touch()
    pods.write_models("better")
    wait_until(lambda: "model_unloaded" in pods.log("w-0"))
    pods.replace("w-0")
    wait_until(lambda: pods.state_of("w-0")["readiness"] == "restoring")


def test_a_worker_that_is_blocked_without_a_record_stays_so_when_it_is_replaced(pods):
    pods.write_models(more="min_copies = 2")
    two_workers(pods, "w-0", names=["w-0"])
    (pods.folder / "w-1").mkdir()
    (pods.folder / "w-1/broken").touch()
    pods.worker("w-1")
    wait_until(lambda: pods.state_of("w-1")["readiness"] == "blocked")
    pods.replace("w-1")
    wait_until(lambda: pods.state_of("w-1")["readiness"] == "blocked")
