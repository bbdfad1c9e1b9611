"""A cluster of real processes on loopback, for tests that kill things.

Waiting is done on the coordinator's own WatchClusterState stream, never by sleeping, and every wait has a deadline.
"""

import contextlib
import os
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import IO

import grpc
from fork_server import STARTUP_ENVIRONMENT, Program, start
from hang_timeout import HANG_TIMEOUT_S
from one_call import forward_request
from unique_ports import free_port

from roost.v1 import coordinator_pb2, coordinator_pb2_grpc, scheduler_pb2, scheduler_pb2_grpc, worker_pb2, worker_pb2_grpc

STOP_S = 10.0  # after which a process is killed
State = scheduler_pb2.GetClusterStateResponse
Process = Program | subprocess.Popen[bytes]


def await_port(port: int, process: Process, deadline_s: float = HANG_TIMEOUT_S) -> None:
    """Returns when the gRPC server behind `port` is serving; fails if its process ends first."""
    with grpc.insecure_channel(f"127.0.0.1:{port}", options=[("grpc.max_reconnect_backoff_ms", 200)]) as channel:
        ready = grpc.channel_ready_future(channel)
        for _ in range(int(deadline_s / 0.2)):
            try:
                ready.result(timeout=0.2)
            except grpc.FutureTimeoutError:
                assert process.poll() is None, f"the process ended with {process.returncode} before it listened on {port}"
            else:
                return
    raise AssertionError(f"nothing listened on {port} within {deadline_s} s")


@dataclass
class LocalCluster:
    """A coordinator and workers, each a process of its own with its log under `folder`."""

    folder: Path
    models_file: Path | None = None
    policy: str = "weighted-score"
    coordinator_args: tuple[str, ...] = ()
    worker_args: tuple[str, ...] = ()
    python: str = ""  # the interpreter of another installation of Roost
    port: int = field(default_factory=free_port)
    coordinator: Process | None = None
    gateway: Process | None = None
    workers: dict[str, Process] = field(default_factory=dict)
    worker_ports: dict[str, int] = field(default_factory=dict)
    metrics_ports: dict[str, int] = field(default_factory=dict)
    sidecars: dict[str, Process] = field(default_factory=dict)
    _seed: str = ""  # where the first sidecar is found

    @property
    def address(self) -> str:
        return f"127.0.0.1:{self.port}"

    def start_coordinator(self) -> None:
        options = {"--policy": self.policy}
        self.coordinator = self._spawn("coordinator", "roost.coordinator", self.port, options, self.coordinator_args)
        await_port(self.port, self.coordinator)

    def start_worker(self, node_id: str, *extra: str) -> None:
        self.start_workers(node_id, extra=extra)

    def start_workers(self, *node_ids: str, extra: Sequence[str] = ()) -> None:
        """Start the workers concurrently."""
        for node_id in node_ids:
            port = self.worker_ports.setdefault(node_id, free_port())
            options = {"--node-id": node_id, "--coordinator-host": "127.0.0.1", "--coordinator-port": str(self.port)}
            self.workers[node_id] = self._spawn(node_id, "roost.worker", port, options, (*self.worker_args, *extra))
        for node_id in node_ids:
            await_port(self.worker_ports[node_id], self.workers[node_id])

    def start_sidecar(self, node_id: str, *extra: str) -> str:
        """Start a sidecar and return its address."""
        port, grpc_port = free_port(), free_port()
        self._seed = self._seed or f"127.0.0.1:{port}"
        options = {"--node-id": node_id, "--grpc-port": str(grpc_port), "--seeds": self._seed}
        name = f"sidecar-{node_id}"
        self.sidecars[node_id] = self._spawn(name, "roost.gossip", port, options, extra)
        await_port(grpc_port, self.sidecars[node_id])
        return f"127.0.0.1:{grpc_port}"

    def start_gateway(self, http_port: int, schedulers: str = "") -> Process:
        """Start a gateway in front of the coordinator, or of other `schedulers`."""
        options = {"--http-port": str(http_port), "--cluster": schedulers or self.address, "--state-dir": str(self.folder / "gateway")}
        self.gateway = self._spawn("gateway", "roost.gateway", port := free_port(), options, ())
        await_port(port, self.gateway)
        return self.gateway

    def log(self, name: str) -> str:
        return (self.folder / f"{name}.log").read_text(errors="replace")

    def state(self) -> State:
        with self.scheduler() as stub:
            return stub.GetClusterState(scheduler_pb2.GetClusterStateRequest(), timeout=HANG_TIMEOUT_S)

    def await_state(self, holds: Callable[[State], bool], deadline_s: float = HANG_TIMEOUT_S) -> State:
        """Wait for the first state in the coordinator's stream that satisfies `holds`."""
        last = None
        with self.scheduler() as stub:
            try:
                for response in stub.WatchClusterState(scheduler_pb2.WatchClusterStateRequest(interval_s=0.05), timeout=deadline_s):
                    last = response.state
                    if holds(last):
                        return last
            except grpc.RpcError as error:
                raise AssertionError(f"the state did not come to hold within {deadline_s} s ({error}); last was:\n{last}") from error
        raise AssertionError(f"the watch ended; last was:\n{last}")

    def await_live(self, count: int, deadline_s: float = HANG_TIMEOUT_S) -> State:
        return self.await_state(lambda state: live(state) == count, deadline_s)

    @contextlib.contextmanager
    def scheduler(self) -> Iterator[scheduler_pb2_grpc.SchedulerStub]:
        with grpc.insecure_channel(self.address) as channel:
            yield scheduler_pb2_grpc.SchedulerStub(channel)

    @contextlib.contextmanager
    def worker(self, node_id: str) -> Iterator[worker_pb2_grpc.WorkerStub]:
        with grpc.insecure_channel(f"127.0.0.1:{self.worker_ports[node_id]}") as channel:
            yield worker_pb2_grpc.WorkerStub(channel)

    def generate(
        self, model: str, prompt: str = "Once upon a time", max_tokens: int = 4
    ) -> tuple[scheduler_pb2.ScheduleResponse, worker_pb2.Completion]:
        """Schedules and generates as any gRPC client would."""
        with self.scheduler() as stub:
            decision = stub.Schedule(scheduler_pb2.ScheduleRequest(model_required=model), timeout=HANG_TIMEOUT_S)
        with grpc.insecure_channel(decision.worker_address) as channel:
            request = forward_request(model, prompt, max_tokens=max_tokens, decision_id=decision.decision_id)
            *_, last = worker_pb2_grpc.WorkerStub(channel).Forward(request, timeout=HANG_TIMEOUT_S)
        return decision, last.completion

    def drain(self, node_id: str, *, resume: bool = False) -> None:
        """Drain a worker and migrate its streams immediately."""
        with grpc.insecure_channel(self.address) as channel:
            request = coordinator_pb2.DrainWorkerRequest(worker_id=node_id, resume=resume, grace_s=None if resume else 0.0)
            coordinator_pb2_grpc.CoordinatorStub(channel).DrainWorker(request, timeout=HANG_TIMEOUT_S)

    def kill(self, name: str) -> None:
        """kill -9, as power loss would."""
        process = self.coordinator if name == "coordinator" else self.workers[name]
        assert process is not None
        process.send_signal(signal.SIGKILL)
        process.wait(timeout=HANG_TIMEOUT_S)

    def stop(self) -> None:
        singles = [each for each in (self.gateway, self.coordinator) if each is not None]
        processes = [*self.workers.values(), *self.sidecars.values(), *singles]
        for process in processes:
            if process.poll() is None:
                process.terminate()
        for process in processes:
            try:
                process.wait(timeout=STOP_S)
            except subprocess.TimeoutExpired:
                process.kill()
                process.wait(timeout=HANG_TIMEOUT_S)

    def _spawn(self, name: str, module: str, port: int, options: Mapping[str, str], extra: Sequence[str]) -> Process:
        metrics_port = self.metrics_ports.setdefault(name, free_port())
        options = {"--host": "127.0.0.1", "--port": str(port), "--metrics-port": str(metrics_port), **options}
        if self.models_file is not None and name != "gateway":
            options["--models"] = str(self.models_file)
        flags = [word for option in options.items() for word in option]
        with (self.folder / f"{name}.log").open("ab") as log:
            return spawn(module, *flags, *extra, log=log, python=self.python)


def spawn(module: str, *flags: str, log: IO[bytes], python: str = "") -> Process:
    """Start one of Roost's programs, through the fork server if possible and no `python` is given."""
    if python or os.environ.get("PYTHONPATH") != STARTUP_ENVIRONMENT.get("PYTHONPATH"):  # a fork would keep the modules of the old path
        return subprocess.Popen([python or sys.executable, "-m", module, *flags], stdout=log, stderr=log, env=clean_environment())
    return start(module, *flags, log=log, environment=clean_environment())


def clean_environment() -> dict[str, str]:
    """This process's environment without any setting of Roost's."""
    return {name: value for name, value in os.environ.items() if not name.startswith("ROOST_")}


def live(state: State) -> int:
    return sum(worker.liveness == scheduler_pb2.LIVENESS_LIVE for worker in state.workers)


def liveness(state: State, node_id: str) -> str:
    """`LIVE`, `SUSPECT`, `DEAD`, or `absent`."""
    for worker in state.workers:
        if worker.report.node_id == node_id:
            return scheduler_pb2.Liveness.Name(worker.liveness).removeprefix("LIVENESS_")
    return "absent"
