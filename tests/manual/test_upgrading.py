"""Follow docs/operate/upgrading.md word for word on 2 machines, starting from a state folder of release d93fb81c (0.2.0).

The machines are loopback addresses. `systemctl` is a stand-in that runs a unit's ExecStart, and `uv` one that switches the release.
Release 0.6.0 first runs on it. Its code comes from git. In a checkout without that commit, this release plays its part.
"""

import datetime as dt
import json
import os
import re
import shlex
import shutil
import signal
import ssl
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

import httpx
import pytest
from foreground import Foreground, eventually
from hang_timeout import HANG_TIMEOUT_S
from local_cluster import clean_environment
from stored_releases import FIXTURES, old_release, private_copy, with_new_keys
from unique_ports import free_gateway_port, free_port

pytestmark = [pytest.mark.slow, pytest.mark.skipif(sys.platform != "linux", reason="needs the address 127.0.0.2")]
ROOT = Path(__file__).parents[2]
RELEASE = "d93fb81c"
MADE = dt.datetime(2026, 12, 29, 16, 49, tzinfo=dt.UTC)  # the fixture's certificates are from just before
BACK_UP, UPGRADE_FIRST, UPGRADE_WORKER, CHECK, RESTORE, REPLACE_FIRST = re.findall(
    r"^```sh\n(.*?)^```", (ROOT / "docs/operate/upgrading.md").read_text("utf-8"), re.DOTALL | re.MULTILINE
)


class Machine:
    """A home folder with an installed release and at most one running unit."""

    def __init__(self, home, release, cleanup):
        self.home, self.service, self._cleanup, self._sourced = home, None, cleanup, ""
        (home / "units").mkdir(parents=True, exist_ok=True)
        self._environment = clean_environment() | {f"ROOST_{name}_METRICS_PORT": "0" for name in ("COORDINATOR", "GATEWAY", "WORKER")}
        self._environment |= {"HOME": str(home), "PYTHONPATH": release, "ROOST_WORKER_GPU_SHARE": "0"}
        self._environment["PATH"] = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"

    def run(self, block):
        """Run each line, and return what the last one printed."""
        printed = ""
        for line in block.splitlines():
            match line.split():
                case ["source", _]:
                    self._sourced = line
                case ["uv", "tool", "install", *_]:
                    assert self.service.process.poll() is not None
                    del self._environment["PYTHONPATH"]
                case ["sudo", "systemctl", "stop", _]:
                    assert self.service.stop() == 0
                case ["sudo", "systemctl", "start", unit] | ["sudo", "systemctl", "enable", "--now", unit]:
                    self._start(unit)
                case ["sudo", "systemctl", "daemon-reload"]:
                    pass
                case _:
                    printed = self._shell(line.replace("sudo tee /etc/systemd/system", "tee units"))
        return printed

    def _shell(self, line):
        command = ["bash", "-e", "-o", "pipefail", "-c", f"{self._sourced}\n{line}"]
        done = subprocess.run(
            command, check=False, cwd=self.home, env=self._environment, capture_output=True, text=True, timeout=HANG_TIMEOUT_S
        )
        assert done.returncode == 0, f"{line}\n{done.stdout}{done.stderr}"
        return done.stdout

    def _start(self, unit):
        self.start(*shlex.split(re.search(r"^ExecStart=(.*)", (self.home / f"units/{unit}.service").read_text(), re.MULTILINE)[1]))

    def start(self, *command):
        self.service = self._cleanup.enter_context(Foreground(command, self.home / "output", self._environment))
        self.service.printed("Ready")


def test_a_cluster_is_backed_up_upgraded_and_restored(tmp_path):
    old, port = old_release(tmp_path / "old"), free_gateway_port()
    with ExitStack() as cleanup:
        first, second = Machine(tmp_path / "first", old, cleanup), Machine(tmp_path / "second", old, cleanup)
        folder = private_copy(FIXTURES / RELEASE / "cluster", first.home / ".local/state/roost/cluster")
        with_new_keys(folder, later=dt.datetime.now(dt.UTC) - MADE)
        shutil.copy(FIXTURES / RELEASE / "cache/tiny.gguf", first.home)
        ports = (f"--join-port={free_port()}", f"--coordinator-port={free_port()}", f"--gateway-port={port}")
        first.start("roost", "init", "--no-worker", f"--tenants={folder / 'tenants.toml'}", *ports)
        first.run(BACK_UP.splitlines()[0])
        join = first.run("roost join-token create").split()
        second.start(*join, "--node-id=second", "--advertise=127.0.0.2", f"--port={free_port()}")
        first.run("roost models add mine --cluster --source ./tiny.gguf")
        [upload] = folder.glob("uploads/*/tiny.gguf")

        grace = (FIXTURES / RELEASE / "expected/grace.token").read_text().strip()
        trust = ssl.create_default_context(cafile=folder / "authority.pem")

        def post(key=grace, **fields):
            body = {"model": "small", "prompt": "Once", "max_tokens": 2, **fields}
            options = {"headers": {"Authorization": f"Bearer {key}"}, "verify": trust, "timeout": HANG_TIMEOUT_S, "trust_env": False}
            return httpx.stream("POST", f"https://127.0.0.1:{port}/v1/completions", json=body, **options)

        def answers(status, **fields):
            def has_status():
                with post(**fields) as response:
                    return response.status_code == status

            return eventually(has_status)

        assert answers(200)
        leaver = first.run("roost api-keys create leaver").split()[0]
        first.run(BACK_UP)
        first.run(UPGRADE_FIRST)
        assert answers(200, key=leaver, model="mine")  # from the old worker, whose simulated model has to wait for its upgrade
        second.run(UPGRADE_WORKER)
        assert answers(200)
        eventually(lambda: first.run(CHECK).count("current") == 2)

        first.run("roost api-keys revoke leaver && roost api-keys create latecomer")
        first.run(RESTORE)
        assert {"grace", "leaver", "latecomer"} & set(first.run("roost api-keys list").split()) == {"grace"}
        assert answers(200)

        # The first machine stops during a response, which still finishes. Then its disk is lost.
        with post(stream=True, max_tokens=64) as response:
            events = response.iter_lines()
            next(events)
            first.service.process.send_signal(signal.SIGTERM)
            *_, last, done = filter(None, events)
        assert (json.loads(last.removeprefix("data: "))["choices"][0]["finish_reason"], done) == ("length", "data: [DONE]")
        assert first.service.process.wait(HANG_TIMEOUT_S) == 0
        shutil.rmtree(folder)
        new = Machine(first.home, "", cleanup)
        new.run(REPLACE_FIRST)
        assert answers(200)
        assert upload.read_bytes() == (first.home / "tiny.gguf").read_bytes()
        assert "client:first" in first.run("roost usage --since 2026-12-01 --by key")
