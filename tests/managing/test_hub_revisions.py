"""A hub name is one revision in a cluster, and a removal reaches all of a model's files. The hub is a stand-in."""

import shlex
from contextlib import ExitStack

import httpx
import pytest
import stub_hub
from hang_timeout import HANG_TIMEOUT_S
from secured_cluster import Cluster, clean_environment, run, wait_until
from tiny_gguf import write_tiny_gguf
from unique_ports import free_port

pytestmark = pytest.mark.slow
SOURCE, NAME, FILE = "hf:acme/chat-GGUF:Q4_K_M", "acme/chat-GGUF:Q4_K_M", "chat-Q4_K_M.gguf"


class Team(Cluster):
    def worker(self, name, hub):
        flags = (
            f"--coordinator-port={self.ports['coordinator']}",
            f"--node-id={name}",
            f"--models-dir={name}",
            f"--state-dir={name}.state",
        )
        self.start("worker", *flags, name=name, environment={"HF_ENDPOINT": hub.address, "HF_HOME": str(self.folder / "hf")})
        wait_until(lambda: name in self.roost("database", "status", "--json").stdout and "coordinator_connected" in self.log(name))

    def stop(self, name):
        self.processes[name].terminate()
        self.processes[name].wait()

    def roost(self, *words):
        return run("roost.cli", *words, "--coordinator", self.address(), environment=clean_environment(), folder=self.folder)

    def weights(self, name):
        return {file.read_bytes() for file in (self.folder / name).rglob("*.gguf")}


@pytest.mark.e2e
def test_a_late_worker_gets_the_clusters_revision_and_a_pull_prints_the_update(tmp_path, monkeypatch):
    old = write_tiny_gguf(tmp_path / "tiny.gguf").read_bytes()
    new = old + bytes(64)
    with ExitStack() as cleanup, stub_hub.stub_hub() as hub:
        team = Team(tmp_path, cleanup)
        team.start("coordinator", "--database=roost.db")
        team.worker("first", hub)
        hub.publish("acme/chat-GGUF", FILE, old)
        for _ in range(2):
            done = team.roost("pull", SOURCE)
            assert (done.returncode, "roost models set" in done.stdout) == (0, False)

        monkeypatch.setattr(stub_hub, "COMMIT", "2" * 40)
        hub.publish("acme/chat-GGUF", FILE, new)
        team.stop("first")
        team.worker("late", hub)
        wait_until(lambda: not team.roost("load", NAME, "--worker", "late").returncode)
        assert team.weights("late") == {old}

        team.start("gateway", f"--cluster={team.address()}", f"--http-port={(port := free_port())}", "--allow-pull", "--state-dir=gateway")
        url = f"http://127.0.0.1:{port}/api/pull"
        assert "roost models set" in httpx.post(url, json={"model": f"hf.co/{NAME}"}, timeout=HANG_TIMEOUT_S, trust_env=False).text
        command = team.roost("pull", SOURCE).stdout.splitlines()[0].partition(": roost ")[2]
        team.roost(*shlex.split(command)).check_returncode()
        assert team.weights("late") == {old, new}
        assert "roost models set" not in team.roost("pull", SOURCE).stdout

        team.roost("models", "remove", NAME).check_returncode()
        assert team.weights("late") == set()
        team.worker("first", hub)
        wait_until(lambda: not team.weights("first"))
