"""What release 564f949a (0.5.0) added opens whole: the folders and units of machines, Compose's volumes, and new fields and traces."""

import asyncio
import datetime as dt
import json
import os
import re
import shlex
import ssl
import subprocess
import sys
import time
from contextlib import ExitStack, closing, suppress

import httpx
import pytest
from cryptography import x509
from foreground import Foreground, eventually
from fork_server import run
from hang_timeout import HANG_TIMEOUT_S
from local_cluster import clean_environment
from stored_releases import FIXTURES, ROOT, assert_same, private_copy, with_one_new_authority
from unique_ports import free_gateway_port, free_port

from roost.cli.enrolment.state import FirstMachineConfig, JoinedMachineConfig, StateFolder
from roost.client import RoostClient
from roost.cluster.errors import RoostError
from roost.infra.auth.tokens import KnownTokens
from roost.infra.tls import TlsFiles, read_validated
from roost.scheduler.recording.reader import RecordingReader
from roost.sim.traces import read_prefix_trace
from roost.v1 import records_pb2
from roost.worker.conversations.archive import ConversationArchive

RELEASE = FIXTURES / "564f949a"
ANSWERS = json.loads((RELEASE / "expected/answers.json").read_text())
THEN = records_pb2.RecordFilter(since=ANSWERS["made"] - 3600, until=ANSWERS["made"])
STORED_PORTS = {"join": 26001, "coordinator": 26002, "gateway": 26003, "gossip": 26004, "sidecar": 26005, "worker": 26006}
CERTIFICATE_LIFETIME = dt.timedelta(hours=12)
needs_linux = pytest.mark.skipif(sys.platform != "linux", reason="needs the address 127.0.0.2, and sha256sum")


@pytest.fixture
def files(tmp_path):
    return private_copy(RELEASE, tmp_path / "stored")


def roost(*words):
    return run("roost.cli", *map(str, words), environment=clean_environment())


def members(folder):
    done = roost("nodes", "list", "--json", "--dir", folder)
    assert done.returncode == 0, done.stderr
    return {each["name"]: each["hosts"] for each in json.loads(done.stdout)["nodes"]}


def shift_to_age(**age):
    """Return how far to move the fixture's dates, so that it was made this long ago."""
    return dt.timedelta(seconds=time.time() - ANSWERS["made"]) - dt.timedelta(**age)


class Machines:
    """The stored machines after 2 days off, on free ports."""

    def __init__(self, folder, cleanup, dead_address):
        self.folder = folder
        self.first = folder / "cluster"
        self._cleanup = cleanup
        self._hub = f"http://{dead_address}"
        self.ports = {name: free_gateway_port() if name == "gateway" else free_port() for name in STORED_PORTS}
        with_one_new_authority(self.first, [folder / "node", folder / "removed"], shift_to_age(days=2))

        new_ports = {b"%d" % old: b"%d" % self.ports[name] for name, old in STORED_PORTS.items()}
        (self.first / "gateway/routes").write_bytes(
            (self.first / "gateway/routes").read_bytes().replace(b"127.0.0.2:26006", b"127.0.0.2:" + new_ports[b"26006"])
        )
        for file in (self.first / "cluster.json", *folder.glob("*/node.json"), *folder.glob("*.service")):
            content = re.sub(rb'(?<=[:" ])2600[1-6]', lambda old: new_ports[old[0]], file.read_bytes())
            file.write_bytes(content.replace(b"/var/lib/roost/machines", bytes(folder)))

    def start(self, name, words):
        environment = clean_environment() | {f"ROOST_{each}_METRICS_PORT": "0" for each in ("COORDINATOR", "GATEWAY", "WORKER", "GOSSIP")}
        environment |= {"HOME": str(self.folder), "HF_ENDPOINT": self._hub, "ROOST_COORDINATOR_KEEP_RECORDS_DAYS": "36500"}
        return self._cleanup.enter_context(Foreground([sys.executable, *words], self.folder / f"{name}.out", environment))

    def start_unit(self, name):
        unit = (self.folder / f"{name}.service").read_text()
        _, *words = shlex.split(re.search(r"^ExecStart=(.*)", unit, re.MULTILINE)[1])
        return self.start(name, words)

    def call(self, scheduler, function):
        tls = TlsFiles(self.first / "operator.pem", self.first / "operator.key", self.first / "authority.pem")

        async def call():
            async with RoostClient(f"127.0.0.1:{self.ports[scheduler]}", tls=tls, timeout_s=HANG_TIMEOUT_S) as client:
                return await function(client)

        return asyncio.run(call())

    def worker_of(self, model, scheduler):
        with suppress(RoostError):
            return self.call(scheduler, lambda client: client.schedule(model, dry_run=True)).worker_id
        return ""

    def serves(self, model, token):
        url = f"https://127.0.0.1:{self.ports['gateway']}/v1/completions"
        context = ssl.create_default_context(cafile=self.first / "authority.pem")
        with suppress(httpx.TransportError), httpx.Client(verify=context, trust_env=False, timeout=HANG_TIMEOUT_S) as http:
            headers = {"Authorization": f"Bearer {token.read_text().strip()}"}
            return http.post(url, json={"model": model, "prompt": "a", "max_tokens": 2}, headers=headers).is_success
        return False

    def join(self, token, name, host):
        """Join with a stored token, whose last part is the pin of the CA."""
        token = f"{token.rpartition('.')[0]}.{StateFolder(self.first).pin()}"
        flags = ("--dir", self.folder / name, "--node-id", name, "--advertise", host, "--no-start")
        return roost("join", f"127.0.0.1:{self.ports['join']}", token, *flags)


async def read_entries_and_requests(client):
    entries = [each for kind in ("model", "key", "tenant") for each in await client.admin.entries(kind)]
    names = {each.name for each in entries if each.origin == "api" or each.kind == "tenant"}
    return names, [each async for each in client.records.requests(THEN)]


@needs_linux
@pytest.mark.slow
def test_machines_restart_from_their_units_with_expired_certificates_and_keep_out_the_removed(files, dead_address):
    with ExitStack() as cleanup:
        machines = Machines(files / "machines", cleanup, dead_address)
        first, second = machines.first, files / "machines/node"
        pin = StateFolder(first).pin()
        audit = (first / "audit.jsonl").read_text()
        gossip_keys = (second / "gossip.keys").read_text()
        machines.start_unit("roost-init").printed("roost join")
        machines.start_unit("roost-join")

        eventually(lambda: machines.worker_of("own", "coordinator") == "second")
        eventually(lambda: machines.worker_of("own", "sidecar") == "second")
        names, requests = machines.call("coordinator", read_entries_and_requests)
        assert names == {"small", "grace", "others", "shop"}
        assert_same(requests, ANSWERS["requests"])
        eventually(lambda: machines.serves("small", files / "expected/grace.token"))
        eventually(lambda: machines.serves("own", first / "api.token"))
        renewed = x509.load_pem_x509_certificate((second / "worker.pem").read_bytes())
        assert CERTIFICATE_LIFETIME / 2 < renewed.not_valid_after_utc - dt.datetime.now(dt.UTC) <= CERTIFICATE_LIFETIME

        assert machines.join(ANSWERS["join_token"], "third", "127.0.0.4").returncode == 0
        assert "revoked" in machines.join(ANSWERS["revoked_join_token"], "fourth", "127.0.0.5").stderr
        removed = machines.start("removed", ["-m", "roost.cli", "join", f"--dir={files / 'machines/removed'}"])
        assert removed.process.wait(HANG_TIMEOUT_S) > 0
        assert "renewal_refused" in (first / "audit.jsonl").read_text().removeprefix(audit)
        assert members(first) == {"second": "127.0.0.2", "third": "127.0.0.4"}

    assert (StateFolder(first).pin(), (second / "gossip.keys").read_text()) == (pin, gossip_keys)
    assert (first / "audit.jsonl").read_text().startswith(audit)


@needs_linux
def test_a_machine_that_joined_under_compose_does_not_join_again(files, tmp_path):
    """Its token may have expired. A stand-in `roost` fails, so that no stored address is called."""
    (tmp_path / "roost").write_text("#!/bin/sh\nexit 1\n")
    (tmp_path / "roost").chmod(0o700)
    variables = dict(line.split("=", 1) for line in (files / "compose/second.env").read_text().splitlines())
    variables |= {"NAME": "second", "ADDRESS": "192.0.2.11:8001", "ALIAS": "192.0.2.11.roost.internal"}
    variables |= {"PATH": f"{tmp_path}:{os.defpath}", "ROOST_NODE_DIR": str(files / "compose/node")}
    command = ["sh", ROOT / "deploy/docker/join.sh"]
    done = subprocess.run(command, env=variables, capture_output=True, text=True, timeout=HANG_TIMEOUT_S, check=False)
    assert done.returncode == 0, done.stderr


def test_composes_volumes_keep_their_authority_settings_members_and_tokens(files):
    first, second = files / "compose/authority", files / "compose/node"
    with_one_new_authority(first, [second], shift_to_age(hours=1))
    for folder, name, kind in ((first, "cluster.json", FirstMachineConfig), (second, "node.json", JoinedMachineConfig)):
        written = json.loads((folder / name).read_text())
        assert written.items() <= StateFolder(folder).read(name, kind).model_dump(mode="json", exclude_unset=True).items()
    assert members(first) == {"second": "192.0.2.11,192.0.2.11.roost.internal"}

    assert roost("certs", "add", first, "client", "later").returncode == 0
    for folder, name, key in ((first, "coordinator", "coordinator"), (first, "client-later", "client-later"), (second, "worker", "node")):
        assert all(read_validated(TlsFiles(folder / f"{name}.pem", folder / f"{key}.key", folder / "authority.pem")))
    tokens = KnownTokens(first / "tokens")
    for name, role in {"operator": "operator", "client": "client", "load": "client", "prometheus": "monitor"}.items():
        assert tokens.caller(f"Bearer {(first / f'{name}.token').read_text().strip()}").role.value == role


def assert_as_written(found, what):
    """Compare distinct records with the release's own. JSON has made lists of their tuples."""
    written = [{name: tuple(value) if isinstance(value, list) else value for name, value in each.items()} for each in ANSWERS[what]]
    assert_same(list(dict.fromkeys(filter(None, found))), written)


def read_recording(name):
    return RecordingReader().read((RELEASE / name).read_text().splitlines(keepends=True))


def test_a_kept_conversation_keeps_its_turn(files):
    for path in files.glob("conversations/*/*"):
        path.touch()  # an old conversation would have expired
    with closing(ConversationArchive(files / "conversations")) as archive:
        [kept] = archive.read()
        os.close(kept.file)
    assert_as_written([kept.header.conversation.turn], "kept turns")


def test_a_recording_keeps_its_conversations_work_speeds_and_last_workers():
    header, *events = read_recording("coordinator.jsonl")
    states = [each.event.state for each in events if hasattr(getattr(each, "event", None), "state")]
    timings = [each for state in states for each in state.timings.values()]
    assert_as_written([each for state in states for _, each in sorted(state.conversations.items())], "held conversations")
    assert_as_written([each.work for state in states for each in state.models.values()], "work")
    assert_as_written([each.speeds for each in timings], "speeds")
    assert_as_written([each.typical for each in timings], "typical requests")
    assert_as_written([each.work for _, each in header.state.placer.reservations], "reserved work")
    assert_as_written([each.request.last_worker for each in events if hasattr(each, "request")], "last workers")


def test_a_sidecars_recording_keeps_a_lost_sidecar():
    events = [getattr(each, "event", None) for each in read_recording("sidecar.jsonl")]
    assert {each.node_id for each in events if getattr(each, "is_sidecar_lost", False)} == {"second"}


def test_a_mooncake_trace_keeps_its_times_lengths_and_blocks():
    requests = read_prefix_trace(RELEASE / "traces/mooncake.jsonl").requests
    found = [(each.arrival_s, each.prompt_tokens, each.output_tokens, each.blocks.expand()) for each in requests]
    assert found == [(0, 1024, 20, [0, 1]), (1.5, 1536, 30, [0, 1, 7])]


def test_an_agents_trace_keeps_its_turns_subagents_and_shared_blocks():
    [[first, subagents, second]] = read_prefix_trace(RELEASE / "traces/agents.jsonl").conversations
    turns = (first, *subagents.conversations[0], second)
    found = [(each.model, each.prompt_tokens, each.output_tokens, each.pause_s, each.calls_tool) for each in turns]
    assert found == [("large", 128, 9, 0, True), ("small", 64, 5, 0, False), ("large", 192, 7, 3, False)]
    assert second.blocks.expand()[:2] == first.blocks.expand()
