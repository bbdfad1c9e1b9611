"""Run `roost serve` or `roost up` as a real process."""

import sys
from contextlib import contextmanager

import fork_server
import httpx
import psutil
from foreground import Foreground
from hang_timeout import HANG_TIMEOUT_S
from local_cluster import clean_environment
from unique_ports import free_gateway_port, free_port

ROOST = (sys.executable, "-m", "roost.cli")


class Served:
    """A running `roost serve`, or `roost up`."""

    def __init__(self, server, http, environment):
        self.server, self.http, self.environment = server, http, environment
        self.root = str(http.base_url).removesuffix("/v1/")
        self.coordinator = environment["ROOST_COORDINATOR"]
        self.process = psutil.Process(server.process.pid)

    def complete(self, model, **headers):
        return self.http.post("/completions", json={"model": model, "prompt": "ba be", "max_tokens": 4}, headers=headers)

    def models(self):
        return {each["id"] for each in self.http.get("/models").json()["data"]}

    def run(self, *words):
        return fork_server.run("roost.cli", *map(str, words), environment=self.environment)

    def roost(self, *words, code=0):
        done = self.run(*words)
        assert done.returncode == code, done.stdout + done.stderr
        if code and done.stderr:
            return done.stderr
        return done.stdout


def flags(folder):
    return ["--port=0", "--console-port=0", "--coordinator-port=0", f"--state-dir={folder / 'state'}"]


@contextmanager
def running(folder, command, *, is_forked=False, **variables):
    port, coordinator = free_gateway_port(), free_port()
    environment = clean_environment() | {"ROOST_MODELS_DIR": str(folder / "store"), "ROOST_COORDINATOR": f"127.0.0.1:{coordinator}"}
    environment |= {name: str(folder / "absent") for name in ("OLLAMA_MODELS", "LLAMA_CACHE")}  # not this machine's own models
    words = [*map(str, command), f"--coordinator-port={coordinator}", f"--{'gateway-' * ('up' in command)}port={port}"]
    with (
        Foreground(words, folder / "output", environment | variables, is_forked=is_forked) as server,
        httpx.Client(base_url=f"http://127.0.0.1:{port}/v1", timeout=HANG_TIMEOUT_S, trust_env=False) as http,
    ):
        server.printed("Ready")
        yield Served(server, http, environment)


def serving(folder, *words, **variables):
    return running(folder, [*ROOST, "serve", *words, *flags(folder)], is_forked=True, **variables)
