"""Seeded sequences of edits, requests, restarts, outages, restores and wrong databases, on real processes and a stand-in server.

After every step, no revoked key works, no acknowledged entry or upload is lost, and usage equals what the server did. Background work
also keeps to its quota over midnight, and every line of a batch ends once.
"""

import asyncio
import json
import random
import shutil
import sqlite3
import threading
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from copy import deepcopy
from dataclasses import dataclass, field

import pytest
from foreground import eventually
from fork_server import CLOCK_SHIFT
from hang_timeout import HANG_TIMEOUT_S
from managed_cluster import managed_cluster
from scripted_server import scripted_server
from tiny_gguf import write_tiny_gguf

from roost.client import RoostClient
from roost.cluster.errors import DatabaseUnavailable
from roost.v1.records_pb2 import RecordFilter

pytestmark = pytest.mark.slow


@dataclass
class Expected:
    keys: dict = field(default_factory=dict)  # secrets by name
    sources: dict = field(default_factory=dict)  # by model
    tokens: Counter = field(default_factory=Counter)  # by key, as the server counted them


class Operator:
    def __init__(self, cluster, server, rng):
        self.cluster, self.rng, self.state = cluster, rng, cluster.folder / "state"
        self.expected, self.secrets, self.uploads, self.numbers = Expected(), [], {}, iter(range(10**6))
        self.estimated = set()  # the keys whose usage is not exact
        self.revoked = set()
        server.script = self.answer
        cluster.start_worker("w", "--cluster-models=trusted")
        self.gateway = cluster.start_gateway("--require-keys")
        cluster.await_subscribers(2)
        source = f"http://127.0.0.1:{server.server_port}/v1#upstream"
        cluster.admin("put", "model", "chat", {"source": source})
        cluster.admin("put", "model", "one-slot", {"source": source, "limits": {"parallel": 1}})
        cluster.admin("put", "group", "any", {"models": ["one-slot", "chat"]})
        self.is_blocked, self.may_answer = threading.Event(), threading.Event()
        for step in (self.create_key, self.add_model, self.back_up, self.create_key, self.chat):
            step()

    def answer(self, call):
        if call.request_seen.json.get("user") == "blocks":
            self.is_blocked.set()
            self.may_answer.wait(HANG_TIMEOUT_S)
        usage = {"prompt_tokens": self.rng.randrange(50, 100), "completion_tokens": self.rng.randrange(50, 100)}
        self.expected.tokens[call.request_seen.json["messages"][0]["content"]] += sum(usage.values())
        choice = {"index": 0, "message": {"role": "assistant", "content": "hi"}, "finish_reason": "stop"}
        call.reply({"object": "chat.completion", "choices": [choice], "usage": usage})

    def create_key(self):
        name = f"key-{next(self.numbers)}"
        self.secrets.append(self.cluster.admin("put", "key", name, {}).secret)
        self.expected.keys[name] = self.secrets[-1]

    def revoke(self):
        name = self.rng.choice(sorted(self.expected.keys))
        self.create_key()
        self.cluster.admin("delete", "key", name)
        del self.expected.keys[name]
        self.revoked.add(name)

    def add_model(self):
        number = next(self.numbers)
        file = write_tiny_gguf(self.cluster.folder / f"{number}.gguf")
        self.uploads[source := self.cluster.admin("upload", [file])] = file
        self.cluster.admin("put", "model", f"model-{number}", {"source": source})
        self.expected.sources[f"model-{number}"] = source

    def remove_model(self):
        self.add_model()
        self.cluster.admin("delete", "model", name := self.rng.choice(sorted(self.expected.sources)))
        del self.expected.sources[name]

    def chat(self):
        name, secret = self.rng.choice(sorted(self.expected.keys.items()))
        assert self.gateway.chat("chat", secret, messages=[{"role": "user", "content": name}]).status_code == 200

    @contextmanager
    def slot_taken(self, pool):
        """Keep the group's preferred model busy, so that background work waits for it."""
        name, secret = self.rng.choice(sorted(self.expected.keys.items()))
        self.is_blocked.clear()
        self.may_answer.clear()
        chat = pool.submit(self.gateway.chat, "one-slot", secret, messages=[{"role": "user", "content": name}], user="blocks")
        self.is_blocked.wait(HANG_TIMEOUT_S)
        try:
            yield
        finally:
            self.may_answer.set()
        assert chat.result().status_code == 200

    def waiting(self):
        state = self.cluster.processes.state()
        on_workers = sum(model.background for worker in state.workers for model in worker.report.models)
        return on_workers + sum(model.background_queued for model in state.models)

    def sweep_over_midnight(self):
        name = f"key-{next(self.numbers)}"
        self.secrets.append(secret := self.cluster.admin("put", "key", name, {"background": True}).secret)
        with ThreadPoolExecutor(17) as pool:
            with self.slot_taken(pool):
                sweep = [pool.submit(self.gateway.chat, "any", secret, messages=[{"role": "user", "content": name}]) for _ in range(16)]
                eventually(lambda: self.waiting() == 16)
                entry = self.cluster.admin("get", "key", name)
                self.cluster.admin("put", "key", name, entry.settings | {"tokens_per_day": 250}, revision=entry.revision)
                shift = self.cluster.folder / "shift"
                now = time.time() + float(shift.read_text())
                (self.cluster.folder / "next").write_text(str((now // 86_400 + 1) * 86_400 - 0.5 - time.time()))
                (self.cluster.folder / "next").replace(shift)
                time.sleep(0.5)
            responses = [each.result() for each in sweep]
        assert {each.status_code for each in responses} == {200, 429}
        answered = [each for each in responses if each.status_code == 200]
        assert {each.headers["x-roost-model"] for each in answered} == {"one-slot"}
        assert len(answered) <= 3 + 5  # within the quota, and those that the worker had already
        # A request that is cut just as it starts has only an estimate.
        eventually(lambda: sum(each.requests for each in self.usage() if each.key == name) == 16)
        assert self.recorded()[name] >= sum(sum(each.json()["usage"].values()) for each in answered)
        eventually(lambda: self.waiting() == 0)
        self.estimated.add(name)
        self.cluster.admin("delete", "key", name)

    def batch_through_a_stop(self):
        name, secret = self.rng.choice(sorted(self.expected.keys.items()))
        body = {"model": "any", "messages": [{"role": "user", "content": name}]}
        lines = [json.dumps({"custom_id": str(number), "url": "/v1/chat/completions", "body": body}) for number in range(10)]
        (self.cluster.folder / "in.jsonl").write_text("\n".join(lines))
        output = self.cluster.folder / f"{next(self.numbers)}.jsonl"
        with ThreadPoolExecutor() as pool:
            with self.slot_taken(pool):
                batch = pool.submit(self.cluster.roost, "batch", "in.jsonl", "-o", output, "--url", self.gateway.url, "--key", secret)
                eventually(lambda: self.waiting() == 10)
                self.gateway.process.terminate()
                eventually(lambda: self.waiting() == 0)
            self.gateway.process.wait(HANG_TIMEOUT_S)
            self.gateway.start()
            batch.result()
        rows = [json.loads(line) for line in output.read_text().splitlines()]
        assert sorted((int(row["custom_id"]), row["error"]) for row in rows) == [(number, None) for number in range(10)]

    def back_up(self):
        self.check()
        self.cluster.admin("back_up", self.cluster.folder / "backup")
        with closing(sqlite3.connect(self.state / "roost.db")) as live, closing(sqlite3.connect(self.cluster.folder / "copy.db")) as copy:
            live.backup(copy)
        self.backed_up = deepcopy(self.expected)
        self.revoke()  # the backup and the copy now have a revoked key

    def expect_backup(self):
        self.expected = deepcopy(self.backed_up)
        self.expected.keys = {name: secret for name, secret in self.expected.keys.items() if name not in self.revoked}

    def restore(self):
        self.cluster.admin("restore", self.cluster.folder / "backup")
        self.expect_backup()
        self.create_key()  # all others may be revoked

    def restore_lost_file_offline(self):
        self.cluster.processes.kill("coordinator")
        for file in self.state.glob("roost.db*"):
            file.unlink()
        self.cluster.roost("database", "restore", "backup", "--database", self.state / "roost.db", "--yes")
        self.expect_backup()
        self.start_coordinator()
        eventually(lambda: {entry.name for entry in self.cluster.admin("entries", "key")} == self.expected.keys.keys())
        self.create_key()

    def restart_gateway(self):
        self.gateway.process.terminate()  # a kill may lose the records of the last second
        self.gateway.process.wait(HANG_TIMEOUT_S)
        self.gateway.start()

    def restart_worker(self):
        self.cluster.processes.kill("w")
        connections = self.cluster.processes.log("w").count("coordinator_connected")
        self.cluster.start_worker("w", "--cluster-models=trusted")
        eventually(lambda: self.cluster.processes.log("w").count("coordinator_connected") > connections)

    def outage(self):
        self.chat()  # the gateway learns where the model is
        self.cluster.processes.kill("coordinator")
        self.serve_meanwhile()
        self.start_coordinator()

    def wrong_database(self, name, state):
        self.chat()
        self.cluster.processes.kill("coordinator")
        self.start_coordinator(name, state)
        eventually(lambda: sum(each.is_connected for each in self.cluster.admin("status").subscribers) == 2)
        with pytest.raises(DatabaseUnavailable):
            self.cluster.admin("put", "tenant", "lost", {})
        self.serve_meanwhile()
        self.cluster.processes.kill("coordinator")
        self.start_coordinator()

    def mistype_file(self):
        self.wrong_database(self.state / "typo.db", self.state)

    def mistype_folder(self):
        self.wrong_database(self.cluster.folder / "typo/roost.db", self.cluster.folder / "typo")

    def start_on_old_copy(self):
        self.wrong_database(shutil.copy(self.cluster.folder / "copy.db", self.cluster.folder / f"old-{next(self.numbers)}.db"), self.state)

    def start_on_earlier_move(self):
        """The backup was restored elsewhere, but the cluster went on with its database."""
        self.cluster.roost("database", "restore", "backup", "--database", moved := self.cluster.folder / "moved/roost.db", "--yes")
        self.wrong_database(moved, self.state)

    def serve_meanwhile(self):
        self.chat()
        if self.rng.random() < 0.5:
            self.restart_gateway()
        self.check_keys()

    def start_coordinator(self, database=None, state=None):
        self.cluster.processes.coordinator_args = (
            f"--database={database or self.state / 'roost.db'}",
            f"--state-dir={state or self.state}",
        )
        self.cluster.processes.start_coordinator()

    def check_keys(self):
        working = {each for each in self.secrets if self.gateway.request("GET", "/api/version", each).status_code != 401}
        assert working == set(self.expected.keys.values())

    def check(self):
        cluster = self.cluster
        cluster.await_subscribers(2)
        self.check_keys()
        assert {entry.name for entry in cluster.admin("entries", "key")} == self.expected.keys.keys()
        sources = {entry.name: entry.settings["source"] for entry in cluster.admin("entries", "model") if entry.name.startswith("model-")}
        assert sources == self.expected.sources
        for source, file in self.uploads.items():
            assert (self.state / "uploads" / source.removeprefix("upload:")).read_bytes() == file.read_bytes()
        expected = self.exact(self.expected.tokens)
        eventually(lambda: self.exact(self.recorded()).total() >= expected.total())
        assert self.exact(self.recorded()) == expected

    def exact(self, tokens):
        return Counter({name: count for name, count in tokens.items() if name not in self.estimated})

    def usage(self):
        async def read():
            async with RoostClient(self.cluster.address, timeout_s=HANG_TIMEOUT_S) as client:
                return await client.records.usage(RecordFilter(), by=["key"])

        return asyncio.run(read())

    def recorded(self):
        return Counter({each.key: each.prompt_tokens + each.output_tokens for each in self.usage()})


STEPS = (
    *(Operator.create_key, Operator.revoke, Operator.add_model, Operator.remove_model, Operator.chat) * 2,
    *(Operator.back_up, Operator.restore, Operator.restore_lost_file_offline, Operator.restart_gateway, Operator.restart_worker),
    *(Operator.outage, Operator.mistype_file, Operator.mistype_folder, Operator.start_on_old_copy, Operator.start_on_earlier_move),
    *(Operator.sweep_over_midnight, Operator.batch_through_a_stop),
)


@pytest.mark.parametrize("seed", [1, 2])
@pytest.mark.sweep(0)
def test_no_mistake_revives_a_key_or_loses_an_entry_an_upload_or_a_token(tmp_path, monkeypatch, seed):
    rng = random.Random(seed)
    (tmp_path / "shift").write_text("0")
    monkeypatch.setenv(CLOCK_SHIFT, str(tmp_path / "shift"))
    with scripted_server() as server, managed_cluster(tmp_path) as cluster:
        operator = Operator(cluster, server, rng)
        operator.check()
        for step in rng.sample(STEPS, len(STEPS)):
            print(step.__name__)
            step(operator)
            operator.check()


def test_a_database_that_went_back_and_was_written_again_revives_no_key(tmp_path):
    with managed_cluster(tmp_path) as cluster:
        gateway = cluster.start_gateway("--require-keys")
        revoked = cluster.admin("put", "key", "ada", {}).secret
        cluster.processes.kill("coordinator")
        shutil.copytree(tmp_path / "state", tmp_path / "snapshot")
        cluster.processes.start_coordinator()
        cluster.admin("put", "key", "kept", {})
        cluster.admin("delete", "key", "ada")
        eventually(lambda: gateway.request("GET", "/api/version", revoked).status_code == 401)
        gateway.process.terminate()
        gateway.process.wait(HANG_TIMEOUT_S)
        cluster.processes.kill("coordinator")
        shutil.rmtree(tmp_path / "state")
        shutil.copytree(tmp_path / "snapshot", tmp_path / "state")
        cluster.processes.start_coordinator()
        for number in range(3):
            new = cluster.admin("put", "key", f"new-{number}", {}).secret
        gateway.start()
        eventually(lambda: any(each.is_refusing for each in cluster.admin("status").subscribers))
        assert gateway.request("GET", "/api/version", revoked).status_code == 401
        cluster.roost("database", "accept", "--yes")
        eventually(lambda: gateway.request("GET", "/api/version", new).status_code == 200)
        assert gateway.request("GET", "/api/version", revoked).status_code == 401
        assert "ada" not in {entry.name for entry in cluster.admin("entries", "key")}
