"""Roost as real processes that can be stopped and killed: `roost serve`, or 2 workers in hybrid mode."""

import asyncio
import os
import signal
import socket
import struct
import subprocess
import sys
import time
from contextlib import suppress
from pathlib import Path

import httpx
import psutil
from foreground import eventually
from hang_timeout import HANG_TIMEOUT_S
from llama_meter import LlamaMeter
from local_cluster import clean_environment
from stand_in_gpus import MB, StandInGpus
from unique_ports import free_port

from mixed_use.models import catalogue
from roost.cluster.errors import RoostError
from roost.cluster.worker_state import Liveness
from roost.gateway.text_client import TextClient

SHIFTED_CLOCK = Path(__file__).with_name("shifted_clock.py")
MARK = "GPU_TEST_RUN"  # workers pass GPU_* on to model processes
RAM_BYTES = 150 * MB  # of each worker; it holds about 3 of the 8 models
GPU_BYTES = 80 * MB
GPU_SHARE = 0.9
CONVERSATION_BYTES = 2 * MB  # about 4,000 tokens
DISK_BYTES = 20_000 * MB  # only what is written takes memory


class Process:
    def __init__(self, name, words, environment, folder):
        self.name = name
        self.log = folder / f"{name}.log"
        self._command = [sys.executable, SHIFTED_CLOCK, folder / "clock", *map(str, words)]
        self._environment = environment
        self._folder = folder
        self.popen = None

    def start(self):
        with self.log.open("ab") as log:
            self.popen = subprocess.Popen(self._command, stdout=log, stderr=log, env=self._environment, cwd=self._folder)

    def end(self, number):
        self.popen.send_signal(number)
        code = self.popen.wait(HANG_TIMEOUT_S)
        assert number == signal.SIGKILL or code == 0, f"{self.name} stopped with {code}"


class Deployment:
    """`disk` holds all that Roost writes. It is a small file system of its own where the user may mount one."""

    def __init__(self, folder, models, hub, *, has_gpus):
        self.folder = folder
        self.models = models
        self.disk = folder / "disk"
        self.processes = {}
        self.gpus = {}
        self.http_port = free_port()
        self.grpc_port = free_port()
        self.coordinator_port = free_port()
        self.sidecar_ports = []
        self.url = f"http://127.0.0.1:{self.http_port}"
        self.address = f"127.0.0.1:{self.coordinator_port}"
        self._has_gpus = has_gpus
        self.disk.mkdir()
        (folder / "temporary").mkdir()
        (folder / "clock").write_bytes(struct.pack("d", 0.0))
        self.write_catalogue("")
        self.meter = LlamaMeter(folder)
        self.has_one_worker = len(self.workers) == 1
        self.environment = {name: value for name, value in hub.environment(folder).items() if name in clean_environment() or "HF_" in name}
        self.environment |= {MARK: str(folder), "TMPDIR": str(folder / "temporary"), "ROOST_COORDINATOR": self.address}
        mount = ["mount", "-t", "tmpfs", "-o", f"size={DISK_BYTES},mode=700", "tmpfs", self.disk]
        self.is_mounted = sys.platform == "linux" and subprocess.run(mount, capture_output=True, check=False).returncode == 0

    def __enter__(self):
        return self

    def __exit__(self, *_):
        for process in self.running_processes():
            with suppress(psutil.Error):
                process.kill()
        for process in self.processes.values():
            if process.popen is not None:
                process.popen.wait()
        if self.is_mounted:
            subprocess.run(["cp", "-a", self.disk, self.folder / "disk-copy"], capture_output=True, check=False)  # to debug a failure
            subprocess.run(["umount", "--lazy", self.disk], check=True)

    def add(self, name, *words, **variables):
        self.processes[name] = Process(name, words, self.environment | variables, self.folder)

    def worker_variables(self, name):
        variables = {
            "ROOST_MODELS_DIR": str(self.disk / f"{name}-models"),
            "ROOST_WORKER_CONVERSATION_DISK": str(CONVERSATION_BYTES),
            "ROOST_WORKER_PROTECT_S": "1",
            "ROOST_WORKER_THREADS": "1",
            **self.meter.environment,
        }
        if not self._has_gpus:
            return variables | {"ROOST_WORKER_MEMORY": str(RAM_BYTES)}
        self.gpus[name] = StandInGpus(self.folder / f"{name}-gpus", [GPU_BYTES])
        variables |= {"ROOST_WORKER_HOST_MEMORY": str(RAM_BYTES), "ROOST_WORKER_GPU_SHARE": str(GPU_SHARE)}
        return variables | self.gpus[name].environment

    def write_catalogue(self, window_settings):
        (self.folder / "next.toml").write_text(catalogue(self.models, window_settings))
        (self.folder / "next.toml").replace(self.folder / "models.toml")

    def resize_disk(self, size_bytes):
        subprocess.run(["mount", "-o", f"remount,size={size_bytes}", self.disk], check=True)

    def move_clock_to(self, wall_s):
        with (self.folder / "clock").open("r+b") as file:
            file.write(struct.pack("d", wall_s - time.time()))

    def wall_s(self):
        return time.time() + struct.unpack("d", (self.folder / "clock").read_bytes())[0]

    def start(self):
        for process in self.processes.values():
            process.start()
        self.wait_until_whole()

    def stop(self):
        for process in reversed(self.processes.values()):
            process.end(signal.SIGTERM)

    def wait_until_whole(self):
        eventually(self._is_whole)

    def _is_whole(self):
        for process in self.processes.values():
            assert process.popen.poll() is None, f"{process.name} has exited: {process.log.read_text()[-2000:]}"
        try:
            subscribers = self.call(lambda client: client.admin.status(), timeout_s=2).subscribers
            workers = self.call(lambda client: client.state(), timeout_s=2).workers
            httpx.get(f"{self.url}/health", trust_env=False, timeout=HANG_TIMEOUT_S)
            for port in self.sidecar_ports:
                socket.create_connection(("127.0.0.1", port), HANG_TIMEOUT_S).close()
        except RoostError, httpx.TransportError, ConnectionError:
            return False
        current = [each for each in subscribers if each.is_connected and not each.is_behind]
        live = [each for each in workers if each.liveness is Liveness.LIVE and not each.state.is_draining]
        return len(live) == len(self.workers) and len(current) == len(self.workers) + 1

    def call(self, use, timeout_s=HANG_TIMEOUT_S):
        """Return what the coroutine that `use` makes of an operator's client gives."""

        async def run():
            async with TextClient(self.address, timeout_s=timeout_s) as client:
                return await use(client)

        return asyncio.run(run())

    def command(self, *words):
        return [sys.executable, "-m", "roost.cli", *map(str, words)]

    def running_processes(self):
        """Return the processes that were started for this run, also those whose parent has gone."""
        found = []
        for process in psutil.process_iter():
            with suppress(psutil.Error):
                if process.environ().get(MARK) == str(self.folder) and process.pid != os.getpid():
                    found.append(process)
        return found

    def model_processes(self):
        found = []
        for process in self.running_processes():
            with suppress(psutil.Error):
                if any(each.path.endswith(".gguf") for each in process.memory_maps()):
                    found.append(process)
        return found

    def logs(self):
        files = [*(process.log for process in self.processes.values()), *self.disk.glob("state/serve.log")]
        return "".join(file.read_text(errors="replace") for file in files)


class OneMachine(Deployment):
    workers = ("worker-1",)
    gateway = "serve"

    def set_up(self):
        ports = (f"--port={self.http_port}", f"--coordinator-port={self.coordinator_port}", "--console-port=0")
        flags = (*ports, f"--state-dir={self.disk / 'state'}", "--require-keys")
        variables = self.worker_variables("worker-1") | {"ROOST_GATEWAY_PORT": str(self.grpc_port)}
        self.add("serve", "roost.cli", "serve", "models.toml", *flags, **variables)


class HybridCluster(Deployment):
    workers = ("worker-1", "worker-2")
    gateway = "gateway"

    def set_up(self):
        common = ("--host=127.0.0.1", "--metrics-port=0")
        state = self.disk / "coordinator"
        flags = (f"--port={self.coordinator_port}", f"--database={state / 'roost.db'}", f"--state-dir={state}")
        self.add("coordinator", "roost.coordinator", *common, *flags, "--models=models.toml")
        gossip = {name: free_port() for name in self.workers}
        sidecars = {name: free_port() for name in self.workers}
        self.sidecar_ports = list(sidecars.values())
        seeds = ",".join(f"127.0.0.1:{port}" for port in gossip.values())
        for name in self.workers:
            flags = (f"--node-id={name}", f"--port={gossip[name]}", f"--grpc-port={sidecars[name]}", f"--seeds={seeds}")
            self.add(f"sidecar-of-{name}", "roost.gossip", *common, *flags, "--models=models.toml")
        for name in self.workers:
            flags = (f"--node-id={name}", f"--port={free_port()}", f"--state-dir={self.disk / name}", "--models=models.toml")
            schedulers = ("--coordinator-host=127.0.0.1", f"--coordinator-port={self.coordinator_port}")
            sidecar = f"--sidecar=127.0.0.1:{sidecars[name]}"
            self.add(name, "roost.worker", *common, *flags, *schedulers, sidecar, **self.worker_variables(name))
        cluster = f"roost://{self.address}/{','.join(f'127.0.0.1:{port}' for port in sidecars.values())}"
        flags = (f"--http-port={self.http_port}", f"--port={self.grpc_port}", f"--cluster={cluster}", "--require-keys")
        self.add("gateway", "roost.gateway", *common, *flags, f"--state-dir={self.disk / 'gateway'}")
