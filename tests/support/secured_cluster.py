"""A cluster of real processes with certificates, tokens and tenants."""

import json
import ssl
import time
from contextlib import closing, contextmanager
from http.client import HTTPConnection, HTTPSConnection

from certificates import identity_certificate, make_certificates
from fork_server import run, start
from hang_timeout import HANG_TIMEOUT_S
from local_cluster import clean_environment
from prometheus_client.parser import text_string_to_metric_families
from unique_ports import free_port

from roost.infra.auth.roles import Role
from roost.infra.auth.tokens import line_for, new_token
from roost.infra.tls import TlsFiles

MODELS = """
[models.small]
engine = "simulated"
source = "published"
size = "100MB"
limits = { parallel = 4, context_tokens = 100000, max_tokens = 50000 }
options = { tier = "nvme-pcie4", profile = "small-l40s" }
"""
TENANTS = "[research]\nweight = 2\n"
USERS = {
    "ada": (Role.OPERATOR, ""),
    "prometheus": (Role.MONITOR, ""),
    "rita": (Role.CLIENT, "research"),
    "sam": (Role.CLIENT, "shop"),
    "nora": (Role.CLIENT, ""),
}


def wait_until(condition):
    deadline = time.monotonic() + HANG_TIMEOUT_S
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.05)


def write_private(path, text):
    staged = path.with_suffix(".new")
    staged.touch(0o600)
    staged.write_text(text)
    staged.replace(path)


class Cluster:
    """Processes that share one folder of certificates, tokens and logs."""

    def __init__(self, folder, cleanup):
        self.folder, self.cleanup = folder, cleanup
        self.ports, self.metrics_ports, self.processes = {}, {}, {}
        self.tokens = {name: new_token() for name in (*USERS, "scraper")}
        make_certificates(folder)
        for role in ("coordinator", "worker", "gateway", "client"):
            identity_certificate(folder, role, f"spiffe://roost/{role}/{role}")
        (folder / "models.toml").write_text(MODELS)
        self.reset_files()

    def reset_files(self):
        for name, token in self.tokens.items():
            write_private(self.folder / f"{name}.token", token)
        self.write_tokens()
        write_private(self.folder / "tenants", TENANTS)

    def write_tokens(self, without="", extra=""):
        lines = [line_for(self.tokens[name], role, name, tenant) for name, (role, tenant) in USERS.items() if name != without]
        write_private(self.folder / "tokens", "\n".join([extra, *lines]))

    def tls(self, certificate="client", user=""):
        files = (self.folder / name for name in (f"{certificate}.pem", f"{certificate}.key", "authority.pem"))
        return TlsFiles(*files, self.folder / f"{user}.token" if user else None)

    def tls_flags(self, certificate, prefix="tls"):
        tls = self.tls(certificate)
        return f"--{prefix}-certificate={tls.certificate}", f"--{prefix}-key={tls.key}", f"--{prefix}-authority={tls.authority}"

    def start(self, service, *flags, name="", environment=None):
        name = name or service
        self.ports[name], self.metrics_ports[name] = free_port(), free_port()
        ports = (f"--port={self.ports[name]}", f"--metrics-port={self.metrics_ports[name]}", "--metrics-token-file=scraper.token")
        with (self.folder / f"{name}.log").open("wb") as log:
            environment = {**clean_environment(), **(environment or {})}
            process = start(f"roost.{service}", *ports, *flags, log=log, environment=environment, folder=self.folder)
        self.processes[name] = process
        self.cleanup.callback(process.wait)
        self.cleanup.callback(process.kill)
        wait_until(lambda: "metrics_port=" in self.log(name) or process.poll() is not None)
        assert process.poll() is None, self.log(name)

    def start_worker(self, *flags):
        coordinator = ("--coordinator-host=localhost", f"--coordinator-port={self.ports['coordinator']}")
        self.start("worker", "--node-id=worker", "--models=models.toml", *coordinator, *flags)

    def start_gateway(self, *flags, name=""):
        cluster = (f"--cluster={self.address()}", *self.tls_flags("gateway", "cluster"))
        self.start("gateway", f"--http-port={free_port()}", *cluster, *flags, name=name)

    def address(self, name="coordinator"):
        return f"localhost:{self.ports[name]}"

    def log(self, name):
        return (self.folder / f"{name}.log").read_text()

    def roost(self, *words, certificate="client"):
        options = ("--coordinator", self.address(), *self.tls_flags(certificate))
        return run("roost.cli", *words, *options, environment=clean_environment(), folder=self.folder)

    @contextmanager
    def get(self, name, path, user=""):
        """GET from a metrics port: the gateway's uses TLS, the others do not."""
        port, trust = self.metrics_ports[name], ssl.create_default_context(cafile=self.folder / "authority.pem")
        secure = HTTPSConnection("localhost", port, timeout=HANG_TIMEOUT_S, context=trust)
        with closing(secure if name == "gateway" else HTTPConnection("localhost", port, timeout=HANG_TIMEOUT_S)) as connection:
            connection.request("GET", path, headers={"Authorization": f"Bearer {self.tokens[user]}"} if user else {})
            with connection.getresponse() as response:
                yield response

    def samples(self, name, user="", path="/metrics"):
        with self.get(name, path, user) as response:
            assert response.status == 200
            return [sample for family in text_string_to_metric_families(response.read().decode()) for sample in family.samples]

    def broken_files(self, name):
        samples = self.samples(name, "scraper")
        return {sample.labels["file"] for sample in samples if sample.name == "roost_config_file_broken" and sample.value}

    def accepts(self, name, user):
        with self.get(name, "/console/none", user) as response:
            return response.status != 401

    def audit(self):
        return [json.loads(line) for line in (self.folder / "audit").read_text().splitlines()]
