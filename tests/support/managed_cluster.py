"""A cluster of real processes whose coordinator has a database. Each worker has a models folder of its own."""

import asyncio
import json
from contextlib import ExitStack, contextmanager

import httpx
from foreground import eventually
from fork_server import run
from hang_timeout import HANG_TIMEOUT_S
from local_cluster import LocalCluster, clean_environment, spawn
from unique_ports import free_port

from roost.gateway.text_client import TextClient

SIMULATED = {"engine": "simulated", "source": "published", "size": "10MB", "options": {"time_scale": 0.01}}


class Gateway:
    """A gateway's process, which keeps its ports and its state folder across restarts."""

    def __init__(self, folder, name, targets, flags):
        self.http_port, self.port, self.metrics_port = free_port(), free_port(), free_port()
        self.log = folder / f"{name}.log"
        ports = (f"--http-port={self.http_port}", f"--port={self.port}", f"--metrics-port={self.metrics_port}")
        self._flags = (*ports, f"--cluster={targets}", f"--state-dir={folder / name}", *flags)
        self.url, self.console = f"http://127.0.0.1:{self.http_port}", f"http://127.0.0.1:{self.metrics_port}/console/"

    def start(self):
        with self.log.open("wb") as log:
            self.process = spawn("roost.gateway", *self._flags, log=log)
        eventually(lambda: "gateway_started" in self.log.read_text() or self.process.poll() is not None)
        assert self.process.poll() is None, self.log.read_text()

    def kill(self):
        self.process.kill()
        self.process.wait(HANG_TIMEOUT_S)

    def request(self, method, path, key="", headers=(), **options):
        headers = {**({"Authorization": f"Bearer {key}"} if key else {}), **dict(headers)}
        url = path if path.startswith("http") else self.url + path
        return httpx.request(method, url, headers=headers, timeout=HANG_TIMEOUT_S, trust_env=False, verify=False, **options)  # noqa: S501 - no TLS

    def chat(self, model, key="", **fields):
        body = {"model": model, "messages": [{"role": "user", "content": "hello"}], "max_tokens": 3, **fields}
        return self.request("POST", "/v1/chat/completions", key, json=body)

    def models(self, key=""):
        return {model["id"] for model in self.request("GET", "/v1/models", key).json()["data"]}


class ManagedCluster:
    def __init__(self, folder, cleanup, database, flags):
        self.folder, self._cleanup = folder, cleanup
        flags = (f"--database={database or folder / 'state/roost.db'}", f"--state-dir={folder / 'state'}", *flags)
        self.processes = LocalCluster(folder, policy="expected-wait", coordinator_args=flags)
        self.address = self.processes.address
        cleanup.callback(self.processes.stop)
        self.processes.start_coordinator()

    def start_worker(self, name, *flags):
        self.processes.start_worker(name, f"--models-dir={self.folder / name}", f"--state-dir={self.folder / f'{name}-state'}", *flags)

    def start_gateway(self, *flags, name="gateway", targets=""):
        gateway = Gateway(self.folder, name, targets or self.address, flags)
        gateway.start()
        self._cleanup.callback(gateway.kill)
        return gateway

    def await_subscribers(self, count):
        """Wait until this many workers and gateways have the configuration, and the scheduler knows those workers."""

        def current():
            return [each.subscriber.role for each in self.admin("status").subscribers if each.is_connected and not each.is_behind]

        eventually(lambda: len(current()) == count)
        self.processes.await_live(current().count("worker"))

    def admin(self, method, *arguments, **options):
        """Call a method of `TextClient.admin`."""

        async def call():
            async with TextClient(self.address, timeout_s=HANG_TIMEOUT_S) as client:
                return await getattr(client.admin, method)(*arguments, **options)

        return asyncio.run(call())

    def roost(self, *words, code=0):
        """Run the CLI, and return its stdout, or its stderr if it is expected to fail."""
        done = run(
            "roost.cli", *map(str, words), environment={**clean_environment(), "ROOST_COORDINATOR": self.address}, folder=self.folder
        )
        assert done.returncode == code, done.stdout + done.stderr
        if code and done.stderr:
            return done.stderr
        return done.stdout

    def roost_json(self, *words):
        return json.loads(self.roost(*words, "--json"))


@contextmanager
def managed_cluster(folder, *flags, database=""):
    with ExitStack() as cleanup:
        yield ManagedCluster(folder, cleanup, database, flags)
