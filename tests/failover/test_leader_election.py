"""Leader election among 3 real coordinators through etcd, with one killed and one paused and resumed."""

import os
import shutil
import signal
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest
from fork_server import Program, run, start
from local_cluster import await_port, clean_environment
from unique_ports import free_port

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(
        shutil.which("etcd") is None and not os.environ.get("CI"), reason="etcd is not installed (Debian: apt install etcd-server)"
    ),
]
MODELS = """
[models.small]
engine = "simulated"
source = "published"
size = "10MB"
options = { tier = "nvme-pcie4", profile = "small-l40s", time_scale = 0.05 }
"""


class Replicated:
    """Holds the processes by name and the coordinators' ports."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.processes: dict[str, Program | subprocess.Popen[bytes]] = {}
        self.ports = [free_port() for _ in range(3)]
        (folder / "models.toml").write_text(MODELS)

    def start(self, name: str, port: int, module: str, *words: str) -> None:
        with (self.folder / f"{name}.log").open("ab") as log:
            self.processes[name] = start(module, *words, log=log, environment=clean_environment())
        await_port(port, self.processes[name])

    def start_all(self) -> None:
        client, peer = free_port(), free_port()
        etcd = ["--data-dir", str(self.folder / "etcd"), "--listen-client-urls", f"http://127.0.0.1:{client}"]
        etcd += ["--advertise-client-urls", f"http://127.0.0.1:{client}", "--listen-peer-urls", f"http://127.0.0.1:{peer}"]
        with (self.folder / "etcd.log").open("ab") as log:
            self.processes["etcd"] = subprocess.Popen(["etcd", *etcd], stdout=log, stderr=log)
        await_port(client, self.processes["etcd"])
        common = ("--models", str(self.folder / "models.toml"), "--metrics-port", "0")
        for number, port in enumerate(self.ports):
            flags = ["--port", str(port), "--etcd", f"127.0.0.1:{client}", *common]
            self.start(f"coordinator-{number}", port, "roost.coordinator", *flags)
        further = ",".join(f"127.0.0.1:{port}" for port in self.ports[1:])
        for number in (1, 2):
            port = free_port()
            flags = ["--node-id", f"worker-{number}", "--port", str(port), "--coordinator-port", str(self.ports[0]), *common]
            flags += ["--further-coordinators", further]
            self.start(f"worker-{number}", port, "roost.worker", *flags)

    def roost(self, *words: str, of: list[int] | None = None) -> subprocess.CompletedProcess[str]:
        targets = [word for port in of or self.ports for word in ("--coordinator", f"127.0.0.1:{port}")]
        return run("roost.cli", *words, *targets, environment=clean_environment())

    def leader(self) -> int:
        """Return the number of the coordinator that accepts operator commands. The others respond that they are not the leader."""
        results = [self.roost("schedule", "small", of=[port]) for port in self.ports]
        leading = [number for number, result in enumerate(results) if result.returncode == 0]
        assert len(leading) == 1, results
        return leading[0]

    def assert_serves(self) -> None:
        done = self.roost("generate", "small", "Once upon a time", "--max-tokens", "4", "--timeout", "60")
        assert done.returncode == 0, done.stderr

    def stop(self) -> None:
        for process in self.processes.values():
            process.kill()
            process.wait()


@pytest.fixture(scope="module")
def replicated(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Replicated]:
    made = Replicated(tmp_path_factory.mktemp("replicated"))
    try:
        made.start_all()
        yield made
    finally:
        made.stop()


@pytest.mark.e2e
def test_one_coordinator_leads_and_another_takes_over_when_it_dies_or_pauses(replicated: Replicated) -> None:
    replicated.assert_serves()
    first = replicated.leader()
    loaded = replicated.roost("load", "small")
    assert loaded.returncode == 0, loaded.stderr
    replicated.processes[f"coordinator-{first}"].send_signal(signal.SIGSTOP)
    replicated.assert_serves()
    replicated.processes[f"coordinator-{first}"].send_signal(signal.SIGCONT)
    second = replicated.leader()
    assert second != first, "it slept for longer than the others wait"
    replicated.processes[f"coordinator-{second}"].kill()
    replicated.assert_serves()
    loaded = replicated.roost("load", "small")
    assert loaded.returncode == 0, loaded.stderr
