"""Find, start and measure real model servers.

Programs are looked up in $ROOST_TEST_SERVERS/bin (default: ~/.cache/roost/test-servers/bin), then on PATH.
scripts/install_model_servers.sh installs them there.
"""

import os
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import httpx
import psutil
from hang_timeout import HANG_TIMEOUT_S
from unique_ports import free_port

FOLDER = Path(os.environ.get("ROOST_TEST_SERVERS") or "~/.cache/roost/test-servers").expanduser().absolute()
SEARCH_PATH = os.pathsep.join((str(FOLDER / "bin"), os.environ.get("PATH", os.defpath)))
PLAIN_LLAMA = Path(__file__).with_name("plain_llama.py")
STOP_S = 10.0
CHATML = "{{ range .Messages }}<|im_start|>{{ .Role }}\n{{ .Content }}<|im_end|>\n{{ end }}<|im_start|>assistant\n"
_TRAIN = """
import sys, joblib
from sklearn import datasets, tree
joblib.dump(tree.DecisionTreeClassifier(random_state=0).fit(*getattr(datasets, f"load_{sys.argv[1]}")(return_X_y=True)), sys.argv[2])
"""


def missing(*programs: str) -> list[str]:
    return [program for program in programs if not shutil.which(program, path=SEARCH_PATH)]


def eventually[T](probe: Callable[[], T]) -> T:
    """Poll until `probe` returns a true value, and return it."""
    deadline = time.monotonic() + HANG_TIMEOUT_S
    while not (result := probe()):
        assert time.monotonic() < deadline, f"the condition did not hold within {HANG_TIMEOUT_S} s"
        time.sleep(0.05)
    return result


def descendants(pid: int) -> list[psutil.Process]:
    return psutil.Process(pid).children(recursive=True)


def children_running(pid: int, module: str) -> list[int]:
    """Return the ids of a process's children that have `module` in their command line."""
    found = []
    for child in psutil.Process(pid).children():
        with suppress(psutil.NoSuchProcess):
            if any(module in word for word in child.cmdline()):
                found.append(child.pid)
    return found


def is_alive(process: psutil.Process) -> bool:
    with suppress(psutil.NoSuchProcess):
        return process.is_running() and process.status() != psutil.STATUS_ZOMBIE
    return False


def pss_bytes(processes: Iterable[psutil.Process]) -> int:
    """Sum the proportional set sizes that the kernel reports. A process that has exited counts as 0."""
    total = 0
    for process in processes:
        with suppress(FileNotFoundError, ProcessLookupError):
            lines = Path(f"/proc/{process.pid}/smaps_rollup").read_text("ascii").splitlines()
            total += sum(int(line.split()[1]) * 1024 for line in lines if line.startswith("Pss:"))
    return total


@dataclass(frozen=True)
class RunningServer:
    """A server that runs independently of Roost. `http` sends requests directly to it."""

    url: str
    pid: int
    http: httpx.Client
    log: Path
    environment: Mapping[str, str]

    def get(self, path: str) -> Any:
        return self.http.get(path).raise_for_status().json()

    def post(self, path: str, **body: object) -> httpx.Response:
        return self.http.post(path, json=body).raise_for_status()


@contextmanager
def _running(command: Sequence[str], folder: Path, port: int, ready_path: str, settings: Mapping[str, str]) -> Iterator[RunningServer]:
    """Run a server with `folder` as its home, so that it sees none of the user's models and settings."""
    url, log = f"http://127.0.0.1:{port}", folder / f"{Path(command[0]).name}.log"
    environment = {"PATH": SEARCH_PATH, "HOME": str(folder), **settings}
    with (
        log.open("ab") as output,
        subprocess.Popen(command, cwd=folder, env=environment, stdout=output, stderr=output, start_new_session=True) as process,
        httpx.Client(base_url=url, timeout=HANG_TIMEOUT_S, trust_env=False, headers={"Connection": "close"}) as http,
    ):

        def is_ready() -> bool:
            assert process.poll() is None, log.read_text(errors="replace")
            with suppress(httpx.TransportError):
                return http.get(ready_path).is_success
            return False

        try:
            eventually(is_ready)
            yield RunningServer(url, process.pid, http, log, environment)
        finally:
            process.terminate()
            with suppress(subprocess.TimeoutExpired):
                process.wait(STOP_S)
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)


@contextmanager
def ollama(folder: Path, **settings: str) -> Iterator[RunningServer]:
    port = free_port()
    settings = {"OLLAMA_HOST": f"127.0.0.1:{port}", "OLLAMA_NO_CLOUD": "1", **settings}
    with _running(["ollama", "serve"], folder, port, "/api/tags", settings) as server:
        yield server


def create_in_ollama(server: RunningServer, name: str, file: Path, *, threads: int = 1, template: str = CHATML) -> None:
    """Import a GGUF file as the model `name`. With 0 `threads`, Ollama chooses."""
    modelfile = server.log.with_name("Modelfile")
    modelfile.write_text(f'FROM {file}\nTEMPLATE """{template}"""\n' + (f"PARAMETER num_thread {threads}\n" if threads else ""))
    command = ["ollama", "create", name, "--file", str(modelfile)]
    done = subprocess.run(command, env=server.environment, capture_output=True, check=False, timeout=HANG_TIMEOUT_S)
    assert done.returncode == 0, done.stderr.decode(errors="replace")


@contextmanager
def llama_router(folder: Path, models: Path, *args: str, **settings: str) -> Iterator[RunningServer]:
    port = free_port()
    command = ["llama-server", "--models-dir", str(models), "--host", "127.0.0.1", "--port", str(port), *args]
    with _running(command, folder, port, "/models", settings) as server:
        yield server


@contextmanager
def plain_llama(folder: Path, model: Path, *args: str, **settings: str) -> Iterator[RunningServer]:
    """Run the llama.cpp that Roost bundles, with llama-server's defaults."""
    port = free_port()
    command = [sys.executable, str(PLAIN_LLAMA), "--model", str(model), "--host", "127.0.0.1", "--port", str(port), *args]
    with _running(command, folder, port, "/health", settings) as server:
        yield server


@contextmanager
def mlserver(folder: Path, repository: Path) -> Iterator[RunningServer]:
    port = free_port()
    settings = {
        "MLSERVER_HOST": "127.0.0.1",
        "MLSERVER_HTTP_PORT": str(port),
        "MLSERVER_GRPC_PORT": str(free_port()),
        "MLSERVER_METRICS_PORT": str(free_port()),
        "MLSERVER_PARALLEL_WORKERS": "0",
        "MLSERVER_LOAD_MODELS_AT_STARTUP": "false",
        "OMP_NUM_THREADS": "1",
    }
    with _running(["mlserver", "start", str(repository)], folder, port, "/v2/health/live", settings) as server:
        yield server


def write_sklearn_model(repository: Path, name: str, *, is_corrupt: bool = False) -> Path:
    """Fit a decision tree to scikit-learn's data set `name` with MLServer's own Python, and return the model's folder."""
    folder = repository / name
    folder.mkdir(parents=True)
    (folder / "model-settings.json").write_text(f'{{"name": "{name}", "implementation": "mlserver_sklearn.SKLearnModel"}}')
    if is_corrupt:
        (folder / "model.joblib").write_bytes(b"not a model")
    else:
        python = Path(shutil.which("mlserver", path=SEARCH_PATH) or "mlserver").resolve().with_name("python")
        subprocess.run([python, "-c", _TRAIN, name, folder / "model.joblib"], check=True, timeout=HANG_TIMEOUT_S)
    return folder
