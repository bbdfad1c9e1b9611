"""`python -m roost.worker` as a process."""

import os
import signal
import socket
import subprocess
import sys
import time
from pathlib import Path

import fork_server
import grpc
import pytest
from engine_subjects import needs_xllamacpp
from hang_timeout import HANG_TIMEOUT_S
from installed_servers import children_running
from local_cluster import await_port, clean_environment
from one_call import forward_request, kind_of, texts_in
from tiny_gguf import write_tiny_gguf
from unique_ports import free_port

from roost.v1 import worker_pb2, worker_pb2_grpc

pytestmark = pytest.mark.slow

MODELS = '[models.a]\nengine = "simulated"\nsource = "published"\nsize = "40MB"\noptions = { time_scale = 0.01 }\n'


def run(*arguments: str) -> subprocess.CompletedProcess[str]:
    return fork_server.run("roost.worker", *arguments, environment=clean_environment())


@pytest.fixture
def models(tmp_path: Path) -> Path:
    path = tmp_path / "models.toml"
    path.write_text(MODELS)
    return path


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT])
def test_a_worker_serves_until_it_is_signalled_to_stop(models: Path, tmp_path: Path, number: signal.Signals) -> None:
    port = free_port()
    command = [sys.executable, "-m", "roost.worker", "--node-id", "w", "--port", str(port), "--metrics-port", "0"]
    command += ["--models", str(models), "--coordinator-port", "1"]
    environment = {**clean_environment(), "ROOST_WORKER_MEMRY": "1GB"}
    with (tmp_path / "log").open("wb") as log, subprocess.Popen(command, stdout=log, stderr=log, env=environment) as process:
        await_port(port, process)
        with grpc.insecure_channel(f"127.0.0.1:{port}") as channel:
            request = forward_request(model="a", prompt="hello", max_tokens=2)
            kinds = [kind_of(response) for response in worker_pb2_grpc.WorkerStub(channel).Forward(request, timeout=HANG_TIMEOUT_S)]
            assert kinds == ["accepted", "started", "token", "token", "end", "completion"]
        process.send_signal(number)
        assert process.wait() == 0
    output = (tmp_path / "log").read_text()
    assert "worker_started" in output
    assert "did_you_mean=ROOST_WORKER_MEMORY name=ROOST_WORKER_MEMRY" in output
    assert "worker_stopped" in output
    assert "Traceback" not in output


def test_a_catalogue_that_was_changed_is_read_again(models: Path, tmp_path: Path) -> None:
    port = free_port()
    command = [sys.executable, "-m", "roost.worker", "--node-id", "w", "--port", str(port), "--metrics-port", "0"]
    command += ["--models", str(models), "--coordinator-port", "1"]
    with (tmp_path / "log").open("wb") as log, subprocess.Popen(command, stdout=log, stderr=log, env=clean_environment()) as process:
        await_port(port, process)
        models.write_text(MODELS + MODELS.replace("models.a", "models.added"))
        with grpc.insecure_channel(f"127.0.0.1:{port}") as channel:
            stub = worker_pb2_grpc.WorkerStub(channel)
            deadline = time.monotonic() + HANG_TIMEOUT_S
            while (known := [model.name for model in stub.ListModels(worker_pb2.ListModelsRequest()).catalogue]) != ["a", "added"]:
                assert time.monotonic() < deadline, known
        process.send_signal(signal.SIGTERM)
        assert process.wait() == 0
    assert "catalogue_reloaded" in (tmp_path / "log").read_text()


def resident_bytes(process: subprocess.Popen[bytes]) -> int:
    pages = int(Path(f"/proc/{process.pid}/statm").read_text().split()[1])
    return pages * os.sysconf("SC_PAGE_SIZE")


@pytest.mark.skipif(not Path("/proc/self/statm").exists(), reason="needs /proc")
def test_a_queued_prompt_is_in_memory_once(models: Path, tmp_path: Path) -> None:
    """gRPC keeps a unary request's bytes and message for the whole call, which with the text would make 3 copies."""
    port, prompts, length = free_port(), 16, 8 * 2**20
    models.write_text(MODELS.replace("0.01 }", "1000 }\nlimits = { context_tokens = 16000000 }"))
    command = [sys.executable, "-m", "roost.worker", "--node-id", "w", "--port", str(port), "--metrics-port", "0"]
    command += ["--models", str(models), "--coordinator-port", "1", "--request-memory", "1GB", "--slots", "1"]
    with (tmp_path / "log").open("wb") as log, subprocess.Popen(command, stdout=log, stderr=log, env=clean_environment()) as process:
        await_port(port, process)
        with grpc.insecure_channel(f"127.0.0.1:{port}", options=[("grpc.max_send_message_length", -1)]) as channel:
            generate = worker_pb2_grpc.WorkerStub(channel).Forward
            running = generate(forward_request(model="a", prompt="x" * length), timeout=HANG_TIMEOUT_S)
            assert next(running).HasField("accepted")
            before = resident_bytes(process)
            calls = [generate(forward_request(model="a", prompt="x" * length), timeout=HANG_TIMEOUT_S) for _ in range(prompts)]
            assert all(next(call).HasField("accepted") for call in calls)
            taken = resident_bytes(process) - before
        process.kill()
    assert prompts * length < taken < 1.6 * prompts * length


@needs_xllamacpp
def test_a_frozen_engine_process_ends_what_ran_on_it_and_its_model_is_loaded_again(tmp_path: Path) -> None:
    models = tmp_path / "models.toml"
    tiny = write_tiny_gguf(tmp_path / "tiny.gguf")
    models.write_text(f'[models.tiny]\nsource = "path:{tiny}"\nlimits = {{ context_tokens = 256 }}\n')
    port = free_port()
    command = [sys.executable, "-m", "roost.worker", "--port", str(port), "--metrics-port", "0", "--coordinator-port", "1"]
    command += ["--models", str(models), "--models-dir", str(tmp_path), "--engine-silence", "1"]
    with (tmp_path / "log").open("wb") as log, subprocess.Popen(command, stdout=log, stderr=log, env=clean_environment()) as process:
        await_port(port, process)
        with grpc.insecure_channel(f"127.0.0.1:{port}") as channel:
            stub = worker_pb2_grpc.WorkerStub(channel)
            request = forward_request(model="tiny", prompt="the cat", max_tokens=8)
            whole = texts_in(stub.Forward(request, timeout=HANG_TIMEOUT_S))
            (child,) = engine_processes(process.pid)
            os.kill(child, signal.SIGSTOP)
            with pytest.raises(grpc.RpcError) as caught:
                list(stub.Forward(request, timeout=HANG_TIMEOUT_S))
            assert caught.value.code() is grpc.StatusCode.ABORTED
            assert "for 1 s" in (caught.value.details() or "")
            again = texts_in(stub.Forward(request, timeout=HANG_TIMEOUT_S))
            assert again == whole
            assert engine_processes(process.pid) != [child]
        process.send_signal(signal.SIGTERM)
        assert process.wait() == 0


def engine_processes(worker: int) -> list[int]:
    """The worker's children that hold a model."""
    return children_running(worker, "llama_server.child")


def test_a_port_in_use_exits_with_code_two_and_one_line(models: Path) -> None:
    with socket.socket() as taken:
        taken.bind(("127.0.0.1", 0))
        taken.listen()
        port = str(taken.getsockname()[1])
        done = run("--port", port, "--metrics-port", "0", "--models", str(models))
    assert done.returncode == 2
    assert port in done.stderr
    assert "Traceback" not in done.stderr


def test_bad_settings_exit_with_a_line_that_names_them(models: Path) -> None:
    done = run("--memory", "lots", "--models", str(models))
    assert (done.returncode, len(done.stderr.splitlines())) == (2, 1)
    assert "--memory" in done.stderr


def test_a_bad_catalogue_exits_with_a_one_line_error(tmp_path: Path) -> None:
    path = tmp_path / "models.toml"
    path.write_text('[models.a]\nengine = "steam"\n')
    done = run("--port", "0", "--metrics-port", "0", "--models", str(path))
    assert done.returncode == 2
    assert "models.toml line 2" in done.stderr
    missing = run("--port", "0", "--metrics-port", "0", "--models", str(tmp_path / "none.toml"))
    assert missing.returncode == 2
    assert "none.toml cannot be read" in missing.stderr


def test_prepare_reports_its_result_or_its_error(models: Path, tmp_path: Path) -> None:
    nothing = run("prepare", "a", "--models", str(models), "--models-dir", str(tmp_path))
    assert (nothing.returncode, nothing.stdout) == (0, "a: nothing to prepare for the simulated engine\n")
    unknown = run("prepare", "b", "--models", str(models), "--models-dir", str(tmp_path))
    assert unknown.returncode == 1
    assert "'b'" in unknown.stderr
