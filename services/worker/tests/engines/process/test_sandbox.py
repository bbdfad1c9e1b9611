"""The privileges and secrets that a model's process inherits from its worker, as the kernel reports them."""

import os
import subprocess
import sys
from pathlib import Path

import pytest
from engine_subjects import GREEDY, events_of, llama_server_engine, llama_server_spec, needs_xllamacpp, text_in

from roost.worker.engines.process.sandbox import MAX_OPEN_FILES, filter_environment, sandboxed_command

OVER_FILES = 0b110
pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="only Linux tells what rights a process has")


def proc_fields(path: str) -> dict[str, str]:
    """Return the lines of a proc(5) file, keyed by field name."""
    lines = Path(path).read_text("utf-8").splitlines()
    return {name.strip(): value.strip() for name, _, value in (line.partition(":") for line in lines)}


def check_rights(pid: int) -> None:
    environment = Path(f"/proc/{pid}/environ").read_bytes()
    assert b"secret" not in environment
    assert b"CUDA_VISIBLE_DEVICES=0" in environment
    for thread in Path(f"/proc/{pid}/task").iterdir():
        status = proc_fields(f"{thread}/status")
        assert status["NoNewPrivs"] == "1"
        assert (int(status["CapEff"], 16) | int(status["CapPrm"], 16)) & ~OVER_FILES == 0
    limits = Path(f"/proc/{pid}/limits").read_text()
    core, files = (next(line for line in limits.splitlines() if line.startswith(name)).split() for name in ("Max core", "Max open"))
    assert core[4:6] == ["0", "0"]
    assert int(files[4]) <= MAX_OPEN_FILES


@needs_xllamacpp
async def test_a_model_process_has_no_secrets_and_few_privileges(
    tiny_model: Path,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setenv("MY_PROVIDERS_KEY", "secret-1")
    monkeypatch.setenv("HTTPS_PROXY", "http://user:secret-2@proxy")
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "0")
    engine = llama_server_engine(tmp_path)
    model = await engine.load(llama_server_spec(tiny_model))
    try:
        check_rights(model.pid)
        assert text_in(await events_of(model, "the cat sat", GREEDY))
    finally:
        await model.close()


def test_an_unprivileged_process_cannot_inspect_its_worker() -> None:
    if os.geteuid() != 0:
        pytest.skip("what a user's processes may see of each other is the system's to say (kernel.yama.ptrace_scope)")
    probe = "import os, roost.worker.engines.process.sandbox as c; c.drop_privileges(); open(f'/proc/{os.getppid()}/environ').read()"
    result = subprocess.run([sys.executable, "-c", probe], capture_output=True, text=True, check=False, timeout=60)
    assert "PermissionError" in result.stderr


def test_only_gpu_and_library_variables_are_passed_on() -> None:
    passed = {"PATH": "/bin", "LD_LIBRARY_PATH": "/opt", "GGML_VK_VISIBLE_DEVICES": "1", "LC_ALL": "C"}
    assert (
        filter_environment({**passed, "ROOST_WORKER_TLS_KEY": "x", "HF_TOKEN": "x", "AWS_SECRET_ACCESS_KEY": "x", "whatever": "x"})
        == passed
    )


def test_a_child_process_always_exits_with_its_worker() -> None:
    """An idle server stands in for a load that takes minutes: it never checks whether its worker is alive."""
    start = "import subprocess; from roost.worker.engines.process.sandbox import sandboxed_command; "
    start += "subprocess.run(sandboxed_command('http.server', '0', '--bind', '127.0.0.1'))"
    environment = {**os.environ, "PYTHONUNBUFFERED": "1"}
    with subprocess.Popen([sys.executable, "-c", start], stdout=subprocess.PIPE, stderr=subprocess.STDOUT, env=environment) as worker:
        assert worker.stdout is not None
        assert b"Serving" in worker.stdout.readline()
        worker.kill()
        worker.communicate(timeout=60)  # ends when the last writer has exited


def test_a_child_that_starts_after_its_worker_exited_does_nothing() -> None:
    command = sandboxed_command("http.server", "0")
    command[command.index(str(os.getpid()))] = "0"
    assert "parent process" in subprocess.run(command, capture_output=True, text=True, check=False, timeout=60).stderr
