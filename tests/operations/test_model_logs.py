"""`roost logs` against real workers, whose model is a small script that stands in for a server."""

import json
import signal
import sys
import time
from concurrent.futures import ThreadPoolExecutor

import grpc
import pytest
from fork_server import run, start
from hang_timeout import HANG_TIMEOUT_S
from local_cluster import LocalCluster, clean_environment

from roost.cli.exits import ExitCode
from roost.v1 import coordinator_pb2, coordinator_pb2_grpc, messages_pb2, worker_pb2

pytestmark = [pytest.mark.slow, pytest.mark.xdist_group("model logs")]

CRASHING_SERVER = """
import sys
for number in range(int(sys.argv[2])):
    print(f"{number:0400}")
print("\\x1b[31m[bold]out of memory[/bold] :smile:\\x1b[0m", file=sys.stderr)
sys.exit(3)
"""
LAST_LINE = "[bold]out of memory[/bold] :smile:"


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    folder = tmp_path_factory.mktemp("logs")
    script = folder / "server.py"
    script.write_text(CRASHING_SERVER)
    entries = [
        f"[models.{name}]\ncommand = {json.dumps([sys.executable, '-u', str(script), '{port}', str(lines)])}\n"
        f'size = "1MB"\naliases = ["{name}-alias"]\n'
        for name, lines in {"one": 1, "both": 1, "long": 3000, "followed": 0, "idle": 0}.items()
    ]
    (folder / "models.toml").write_text("".join(entries))
    made = LocalCluster(folder, folder / "models.toml")
    try:
        made.start_coordinator()
        for front in ("native", "grpc"):
            made.start_worker(front, "--front", front)
        made.await_live(2)
        yield made
    finally:
        made.stop()


def crash(cluster, name, model):
    with cluster.worker(name) as worker, pytest.raises(grpc.RpcError):
        worker.LoadModel(worker_pb2.WorkerLoadModelRequest(model=model), timeout=HANG_TIMEOUT_S)


def logs(cluster, *words):
    return run("roost.cli", "logs", *words, "-c", cluster.address, environment=clean_environment())


def test_the_output_of_a_crashed_server_is_shown_as_plain_text_under_its_alias(cluster):
    crash(cluster, "native", "one")
    done = logs(cluster, "one-alias")
    assert (done.returncode, done.stderr) == (0, "")
    assert done.stdout.splitlines()[-2:] == ["0" * 400, LAST_LINE]


def test_lines_of_several_workers_start_with_the_workers_name(cluster):
    for name in cluster.workers:
        crash(cluster, name, "both")
    assert logs(cluster, "both", "--tail", "1").stdout.splitlines() == [f"grpc | {LAST_LINE}", f"native | {LAST_LINE}"]
    assert logs(cluster, "both", "--tail", "1", "--worker", "grpc").stdout.splitlines() == [LAST_LINE]
    assert logs(cluster, "both", "--tail", "0").stdout == ""


@pytest.mark.parametrize("name", ["native", "grpc"])
def test_a_long_log_arrives_whole_in_bounded_messages(cluster, name):
    crash(cluster, name, "long")
    (log,) = json.loads(logs(cluster, "long", "--json", "--worker", name).stdout)["workers"]
    assert log["lines"] == [*(f"{number:0400}" for number in range(1001, 3000)), LAST_LINE]
    with cluster.worker(name) as worker:
        parts = list(worker.GetLogs(worker_pb2.GetLogsRequest(model="long"), timeout=HANG_TIMEOUT_S))
        old_cursor = parts[0].cursor.partition(":")[0] + ":1"
        late = list(worker.GetLogs(worker_pb2.GetLogsRequest(model="long", cursor=old_cursor), timeout=HANG_TIMEOUT_S))
        with pytest.raises(grpc.RpcError) as rejected:
            list(worker.GetLogs(worker_pb2.GetLogsRequest(model="long", cursor="nonsense"), timeout=HANG_TIMEOUT_S))
    assert max(part.ByteSize() for part in parts) <= 256 << 10
    assert late[0].skipped == 1001
    assert rejected.value.code() is grpc.StatusCode.INVALID_ARGUMENT


def test_each_worker_says_why_it_has_no_log(cluster):
    done = logs(cluster, "idle", "--json")
    assert done.returncode == ExitCode.FAILED
    assert [bool(log["why_no_log"]) for log in json.loads(done.stdout)["workers"]] == [True, True]
    assert "grpc, native" in done.stderr


@pytest.mark.parametrize(("words", "reason"), [(["idel"], "UNKNOWN_MODEL"), (["idle", "--worker", "nativ"], "UNKNOWN_WORKER")])
def test_an_unknown_name_is_rejected(cluster, words, reason):
    done = logs(cluster, *words, "--json")
    assert (done.returncode, json.loads(done.stdout)["error"]["reason"]) == (ExitCode.UNKNOWN_NAME, reason)


def test_following_continues_across_restarts_of_the_model_and_of_the_worker(cluster, tmp_path):
    output = tmp_path / "output"

    def wait_for(text, count):
        deadline = time.monotonic() + HANG_TIMEOUT_S
        while output.read_text().count(text) < count:
            assert time.monotonic() < deadline
            assert follower.poll() is None, output.read_text()
            time.sleep(0.05)

    with output.open("wb") as file:
        follower = start("roost.cli", "logs", "followed", "-f", "-c", cluster.address, log=file, environment=clean_environment())
    try:
        wait_for("roost:", 1)
        for count, name in enumerate(("grpc", "grpc", "native"), 1):
            crash(cluster, name, "followed")
            wait_for(LAST_LINE, count)
        cluster.kill("native")
        lost = logs(cluster, "followed", "--worker", "native")
        assert lost.returncode == ExitCode.UNREACHABLE
        assert lost.stderr.count("is unreachable") <= 1
        cluster.start_worker("native")
        crash(cluster, "native", "followed")
        wait_for(f"native | {LAST_LINE}", 2)
        cluster.await_live(2)
    finally:
        follower.send_signal(signal.SIGINT)
    assert follower.wait(HANG_TIMEOUT_S) == ExitCode.INTERRUPTED
    assert output.read_text().count(LAST_LINE) == 4


def test_a_worker_that_serves_no_log_does_not_hide_the_others(cluster):
    crash(cluster, "grpc", "both")
    old = grpc.server(ThreadPoolExecutor(1))  # a stand-in that implements nothing
    report = messages_pb2.WorkerLoadReport(node_id="old", address=f"127.0.0.1:{old.add_insecure_port('127.0.0.1:0')}")
    old.start()
    try:
        with grpc.insecure_channel(cluster.address) as channel:
            coordinator_pb2_grpc.CoordinatorStub(channel).ReportLoad(
                coordinator_pb2.ReportLoadRequest(report=report), timeout=HANG_TIMEOUT_S
            )
        alone, together = logs(cluster, "both", "--worker", "old"), logs(cluster, "both")
    finally:
        old.stop(None)
    assert alone.returncode == ExitCode.UNREACHABLE
    assert together.returncode == ExitCode.OK
    assert LAST_LINE in together.stdout
