"""A cluster made by `roost init` and `roost join` outlives its first certificates. The machines are loopback addresses."""

import json
import os
import signal
import ssl
import sys
import time
from contextlib import ExitStack
from pathlib import Path

import fork_server
import httpx
import pytest
from foreground import Foreground, eventually
from hang_timeout import HANG_TIMEOUT_S
from installed_servers import children_running
from local_cluster import clean_environment
from unique_ports import free_gateway_port, free_port

from roost.cli.enrolment.background import validity_of

pytestmark = [pytest.mark.slow, pytest.mark.skipif(sys.platform != "linux", reason="needs the address 127.0.0.2")]
ROOST = (sys.executable, "-m", "roost.cli")
ENVIRONMENT = clean_environment() | {f"ROOST_{service}_METRICS_PORT": "0" for service in ("COORDINATOR", "GATEWAY", "WORKER", "GOSSIP")}


def roost(*words):
    done = fork_server.run("roost.cli", *words, environment=ENVIRONMENT)
    return json.loads(done.stdout) if done.returncode == 0 and "--json" in words else done.returncode == 0


def child_of(terminal, module):
    return next(iter(children_running(terminal.process.pid, module)), None)


def test_new_connections_use_renewed_certificates_without_a_restart(tmp_path, simulated_models):
    cluster, node, gateway, coordinator, sidecar = tmp_path / "cluster", tmp_path / "node", free_gateway_port(), free_port(), free_port()
    ports = {"join": free_port(), "coordinator": coordinator, "gateway": gateway, "gossip": free_port(), "sidecar": sidecar}
    init_flags = [f"--dir={cluster}", "--host=127.0.0.1", "--node-id=first", "--sidecars", "--certificate-lifetime=20s"]
    init_flags += [f"--models={simulated_models}", *(f"--{name}-port={port}" for name, port in ports.items())]
    database = f"sqlite:///{tmp_path}/elsewhere.db"  # a URL, which could hold a password
    operator = [
        f"--tls-authority={cluster}/authority.pem",
        f"--tls-certificate={cluster}/operator.pem",
        f"--tls-key={cluster}/operator.key",
    ]

    def is_served():
        context = ssl.create_default_context(cafile=cluster / "authority.pem")
        headers = {"Authorization": f"Bearer {(cluster / 'api.token').read_text().strip()}"}
        with httpx.Client(base_url=f"https://127.0.0.1:{gateway}/v1", verify=context, headers=headers, timeout=HANG_TIMEOUT_S) as client:
            completion = client.post("/completions", json={"model": "sim-a", "prompt": "Once", "max_tokens": 2})
            return completion.is_success and client.get("/models").is_success

    def is_live():
        state = roost("state", "--json", f"--coordinator=127.0.0.1:{coordinator}", *operator)
        return state and [worker["liveness"] for worker in state["workers"]] == ["live"]

    with ExitStack() as running:
        init = running.enter_context(Foreground([*ROOST, "init", *init_flags, "--database", database], tmp_path / "init.out", ENVIRONMENT))
        line = init.printed(r"roost (join \S+ roost-join-\S+)\n")[1].split()
        flags = [f"--dir={node}", "--node-id=second", "--advertise=127.0.0.2", f"--port={free_port()}", "--models", simulated_models.name]
        joined = running.enter_context(Foreground([*ROOST, *line, *flags], tmp_path / "join.out", ENVIRONMENT))
        joined.printed("Device: .*\n(.*\n)?Ready")
        eventually(is_served)
        gateway_pid, worker_pid = child_of(init, "roost.gateway"), child_of(joined, "roost.worker")
        listed = [Path(f"/proc/{pid}/cmdline").read_text() for pid in (init.process.pid, child_of(init, "roost.coordinator"))]
        assert not any("elsewhere" in text for text in (*listed, init.output.read_text(), Path(f"/proc/{gateway_pid}/environ").read_text()))

        certificates = [*(path for folder in (cluster, node) for path in folder.glob("*.pem") if path.name != "authority.pem")]
        expired_at = max(validity_of(path)[1] for path in certificates)
        eventually(lambda: time.time() > expired_at + 1 and all(validity_of(path)[1] > expired_at for path in certificates))

        # While the coordinator hangs, the gateway's first connection to a sidecar needs the renewed certificates of both.
        coordinator_pid = child_of(init, "roost.coordinator")
        os.kill(coordinator_pid, signal.SIGSTOP)
        eventually(is_served)
        # The same worker and gateway processes connect to a restarted coordinator.
        os.kill(coordinator_pid, signal.SIGKILL)
        init.printed("restarting")
        eventually(is_live)
        eventually(is_served)
        assert child_of(joined, "roost.worker") == worker_pid
        # The same gateway process connects to a restarted worker.
        os.kill(worker_pid, signal.SIGKILL)
        joined.printed("restarting")
        eventually(is_served)
        assert child_of(init, "roost.gateway") == gateway_pid
        members = roost("members", "--json", f"--coordinator=127.0.0.2:{sidecar}", *operator)["members"]
        assert {each["node_id"] for each in members} == {"first", "second"}

        assert roost("nodes", "remove", "second", f"--dir={cluster}")
        assert joined.process.wait(HANG_TIMEOUT_S) == 2
        assert init.stop() == 0

        # A second run reuses the saved flags, the database and the API key, prints no token, and can add a worker on the first machine.
        again = [*ROOST, "init", f"--dir={cluster}", "--worker", f"--port={free_port()}"]
        init = running.enter_context(Foreground(again, tmp_path / "again.out", ENVIRONMENT))
        init.printed("Device.*\n(.*\n)*Ready")
        assert "roost-join-" not in init.output.read_text()
        eventually(is_served)
        assert ((tmp_path / "elsewhere.db").exists(), (cluster / "roost.db").exists()) == (True, False)
