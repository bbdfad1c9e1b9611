"""A real Kubernetes control plane on loopback, and Helm and kubectl confined to it. It has no nodes, so pods are admitted but never run.

scripts/install_kubernetes.sh installs the programs. They never see the user's kubeconfig or Helm settings.
"""

import json
import os
import secrets
import shutil
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from api_server import write_old_style_certificates
from hang_timeout import HANG_TIMEOUT_S
from installed_servers import FOLDER, eventually
from unique_ports import free_port

CHART = Path(__file__).parents[2] / "deploy/kubernetes/chart"
SEARCH_PATH = os.pathsep.join((str(FOLDER / "kubernetes/bin"), os.environ.get("PATH", os.defpath)))
CONTROL_PLANE = ("etcd", "kube-apiserver", "kube-controller-manager", "kubectl", "helm")
CONTROLLERS = "statefulset,deployment,replicaset,serviceaccount,root-ca-cert-publisher,garbagecollector,persistentvolume-binder"


def missing_programs(*programs: str) -> str:
    """Return a reason to skip a test that needs `programs`, or "" if all are installed."""
    absent = [program for program in programs if not shutil.which(program, path=SEARCH_PATH)]
    return f"not installed: {', '.join(absent)}; see scripts/install_kubernetes.sh" if absent else ""


def _environment(home: Path) -> dict[str, str]:
    return {"PATH": SEARCH_PATH, "HOME": str(home), "KUBECONFIG": str(home / "kubeconfig")}


def _run(home: Path, *command: str | Path, given: str = "") -> subprocess.CompletedProcess[str]:
    return subprocess.run(command, env=_environment(home), input=given, capture_output=True, text=True, check=False, timeout=HANG_TIMEOUT_S)


def attempt_offline(*command: str | Path) -> subprocess.CompletedProcess[str]:
    """Run a Helm or kubectl command that needs no cluster."""
    with tempfile.TemporaryDirectory() as home:
        return _run(Path(home), *command)


def run_offline(*command: str | Path) -> str:
    """Run a Helm or kubectl command that needs no cluster and must succeed, and return its output."""
    done = attempt_offline(*command)
    assert done.returncode == 0, done.stderr
    return done.stdout


def render(*arguments: str | Path) -> str:
    """Render the chart as the release `roost` in the namespace `roost`."""
    return run_offline("helm", "template", "roost", CHART, "--namespace", "roost", *arguments)


@dataclass(frozen=True)
class KubeNamespace:
    """A namespace of the control plane that listens on `port` and keeps its kubeconfig in `home`."""

    home: Path
    port: int
    name: str

    def attempt(self, program: str, *arguments: str | Path, given: str = "") -> subprocess.CompletedProcess[str]:
        return _run(self.home, program, "--namespace", self.name, *arguments, given=given)

    def run(self, program: str, *arguments: str | Path, given: str = "") -> str:
        """Run Helm or kubectl and return its output. Fail on an error or a warning, both of which go to stderr."""
        done = self.attempt(program, *arguments, given=given)
        assert (done.returncode, done.stderr) == (0, ""), done.stderr
        return done.stdout

    def shell(self, line: str) -> None:
        done = _run(self.home, "bash", "-o", "pipefail", "-c", line)
        assert (done.returncode, done.stderr) == (0, ""), done.stderr

    def get(self, *what: str) -> Any:
        """Return an object or a list of objects, or None if the object does not exist."""
        return json.loads(self.run("kubectl", "get", *what, "--ignore-not-found", "--output", "json") or "null")

    def items(self, kind: str) -> list[Any]:
        return (self.get(kind) or {"items": []})["items"]

    def create(self, *objects: dict[str, Any]) -> None:
        self.run("kubectl", "create", "--filename", "-", given=json.dumps({"apiVersion": "v1", "kind": "List", "items": objects}))

    def new_restricted_namespace(self, name: str = "") -> KubeNamespace:
        """Create another namespace, which rejects pods and warns of workloads that break the "restricted" Pod Security Standard."""
        name = name or f"roost-{secrets.token_hex(4)}"
        labels = {f"pod-security.kubernetes.io/{mode}": "restricted" for mode in ("enforce", "warn")}
        self.create({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": name, "labels": labels}})
        return KubeNamespace(self.home, self.port, name)


@contextmanager
def control_plane(home: Path) -> Iterator[KubeNamespace]:
    """Run etcd, kube-apiserver with RBAC, and the controllers that create pods and bind volumes. Yield the default namespace."""
    port, token = free_port(), secrets.token_hex(16)
    url, etcd, peer = f"https://127.0.0.1:{port}", f"http://127.0.0.1:{free_port()}", f"http://127.0.0.1:{free_port()}"
    write_old_style_certificates(home)
    (home / "tokens.csv").write_text(f"{token},admin,admin,system:masters\n")
    kubeconfig = {
        "apiVersion": "v1",
        "kind": "Config",
        "clusters": [{"name": "test", "cluster": {"server": url, "certificate-authority": str(home / "ca.crt")}}],
        "users": [{"name": "admin", "user": {"token": token}}],
        "contexts": [{"name": "test", "context": {"cluster": "test", "user": "admin"}}],
        "current-context": "test",
    }
    (home / "kubeconfig").touch(0o600)
    (home / "kubeconfig").write_text(json.dumps(kubeconfig))
    default = KubeNamespace(home, port, "default")
    processes: dict[str, subprocess.Popen[bytes]] = {}

    with ExitStack() as stack:

        def start(program: str, flags: str) -> None:
            log = stack.enter_context((home / f"{program}.log").open("wb"))
            process = subprocess.Popen([program, *flags.split()], cwd=home, env=_environment(home), stdout=log, stderr=log)
            processes[program] = stack.enter_context(process)
            stack.callback(process.kill)

        def succeeds(*arguments: str) -> bool:
            for program, process in processes.items():
                assert process.poll() is None, (home / f"{program}.log").read_text()[-4000:]
            return default.attempt("kubectl", *arguments).returncode == 0

        start(
            "etcd",
            f"--data-dir etcd --unsafe-no-fsync --listen-client-urls {etcd} --advertise-client-urls {etcd} --listen-peer-urls {peer} "
            f"--initial-advertise-peer-urls {peer} --initial-cluster default={peer}",
        )
        eventually(lambda: "ready to serve client requests" in (home / "etcd.log").read_text() or processes["etcd"].poll() is not None)
        start(
            "kube-apiserver",
            f"--etcd-servers {etcd} --bind-address 127.0.0.1 --advertise-address 127.0.0.1 --secure-port {port} "
            "--endpoint-reconciler-type none --tls-cert-file server.crt --tls-private-key-file server.key --token-auth-file tokens.csv "
            f"--authorization-mode RBAC --service-cluster-ip-range 10.96.0.0/16 --service-account-issuer {url} "
            "--service-account-key-file server.key --service-account-signing-key-file server.key",
        )
        eventually(lambda: succeeds("get", "--raw", "/readyz"))
        start(
            "kube-controller-manager",
            "--kubeconfig kubeconfig --secure-port 0 --leader-elect=false --root-ca-file ca.crt --pvclaimbinder-sync-period 1s "
            f"--controllers {CONTROLLERS}",
        )
        eventually(lambda: succeeds("get", "serviceaccount", "default"))
        yield default
