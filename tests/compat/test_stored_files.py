"""Files that a release stored open whole, with the values they were written with."""

import base64
import json
import ssl
import tomllib
from contextlib import suppress

import pytest
from fork_server import run
from local_cluster import clean_environment

from roost.cli.recordings import replay_file
from roost.gossip.keys import read_key_file
from roost.infra.auth.callers import caller_from_certificate, certificate_names
from roost.infra.auth.tenants import read_tenants
from roost.infra.auth.tokens import KnownTokens
from roost.infra.catalogue_file import read_catalogue
from roost.infra.tls import TlsFiles, read_validated
from roost.scheduler.recording.reader import RecordingReader
from roost.sim.traces import read_trace

NO_CHECK_TIME = 0x200000  # X509_V_FLAG_NO_CHECK_TIME: the fixtures outlive their certificates


@pytest.mark.parametrize(
    ("name", "decisions"),
    [
        ("92a9d07/coordinator.jsonl", 36),
        ("92a9d07/sidecar.jsonl", 26),
        ("b618f2f7/coordinator.jsonl", 54),
        ("b618f2f7/sidecar.jsonl", 43),
        ("de396cc3/coordinator.jsonl", 13),
        ("de396cc3/sidecar.jsonl", 12),
        ("d93fb81c/coordinator.jsonl", 68),
        ("d93fb81c/sidecar.jsonl", 9),
        ("7316fdbf/coordinator.jsonl", 6),
        ("35c4bdde/coordinator.jsonl", 7),
        ("564f949a/coordinator.jsonl", 4),
        ("564f949a/sidecar.jsonl", 0),
        ("cf0d782a/coordinator.jsonl", 12),
    ],
)
def test_a_recording_replays_every_line_and_decision(stored, name, decisions):
    lines = (stored / name).read_text().splitlines(keepends=True)
    header, *events = RecordingReader().read(lines)
    head = json.loads(lines[0])
    assert (header.config.policy, header.config.scheduler_id, header.seed) == (head["policy"], head["decider"], head["seed"])
    written = [json.loads(line) for line in lines[2:]]
    assert [getattr(each, "now", None) for each in events] == [each.get("now") for each in written if each["op"] != "end"]
    assert replay_file(stored / name).verified.decisions == decisions  # a later scheduler may decide differently, but skips none


@pytest.mark.parametrize("release", ["92a9d07", "b618f2f7"])
def test_a_catalogue_keeps_every_model_and_value(stored, release):
    path = stored / release / "models.toml"
    written, catalogue = tomllib.loads(path.read_text())["models"], read_catalogue(path, "")
    assert set(catalogue.names) == set(written)
    for name, entry in written.items():
        spec = catalogue.get(name)
        assert (spec.engine, spec.is_exact) == (("llama-server", True) if entry["engine"] == "llamacpp" else (entry["engine"], False))
        assert (spec.source, spec.sha256) == (entry["source"], entry.get("sha256", ""))
        assert (spec.context_tokens, spec.max_parallel) == (
            entry["limits"]["context_tokens"],
            1 if spec.is_exact else entry["limits"]["parallel"],
        )
        assert (dict(spec.options), list(spec.aliases)) == (entry.get("options", {}), entry.get("aliases", []))
    assert [catalogue.get(name).size_bytes for name in ("gemma-3-270m", "gemma-3-270m-q4_0")] == [253_113_024, 242_000_000]


@pytest.mark.slow
@pytest.mark.parametrize("release", ["92a9d07", "b618f2f7"])
def test_a_model_cache_is_used_without_new_files(stored, release):
    cache = stored / release / "cache"
    before = {path.name: path.read_bytes() for path in cache.glob("*.gguf")}
    done = run(
        "roost.worker", "prepare", "--models", str(cache / "models.toml"), "--models-dir", str(cache), environment=clean_environment()
    )
    assert done.returncode == 0, done.stderr
    assert len(before) == 2
    assert all(name in done.stdout for name in before)
    assert {path.name: path.read_bytes() for path in cache.glob("*.gguf")} == before


@pytest.mark.parametrize("release", ["92a9d07", "b618f2f7", "de396cc3"])
def test_gossip_keys_keep_their_order(stored, release):
    written = (stored / release / "gossip.key").read_text().splitlines()
    assert list(read_key_file(stored / release / "gossip.key")) == [base64.b64decode(line) for line in written if line.partition("#")[0]]


@pytest.mark.parametrize("release", ["92a9d07", "b618f2f7", "de396cc3"])
def test_a_trace_keeps_every_row(stored, release):
    rows = [
        (row.arrival_s, row.model.replace(" ", "-"), row.prompt_tokens, row.output_tokens)
        for row in read_trace(stored / release / "trace.csv")
    ]
    assert rows == [
        (0.5, "llama-chat", 1200, 100),
        (1.25, "mistral", 200, 40),
        (2.75, "llama-chat", 15000, 1024),
        (4.5, "qwen", 30, 7),
        (1234.5, "mistral", 2048, 256),
    ]


@pytest.mark.parametrize("release", ["b618f2f7", "de396cc3"])
def test_tenants_keep_their_limits(stored, release):
    tenants = read_tenants(stored / release / "tenants.toml")
    assert {name: (each.weight, each.requests_per_s, each.at_once, each.waiting) for name, each in tenants.items()} == {
        "research": (2.5, 0, 0, 0),
        "shop": (1, 20, 64, 2000),
        "others": (1, 0, 8, 0),
    }
    assert tenants["research"].priority == 5


@pytest.mark.parametrize(("name", "role", "tenant"), [("ada", "client", "shop"), ("operator", "operator", "")])
def test_a_token_names_its_holder(stored, name, role, tenant):
    folder = stored / "b618f2f7/certs"
    caller = KnownTokens(folder / "tokens").caller(f"Bearer {(folder / f'{name}.token').read_text().strip()}")
    assert (caller.name, caller.role.value, caller.tenant) == (name, role, tenant)


def verified_client(folder, authority, server, client):
    """Do a mutual TLS handshake in memory, and return the client certificate as the server sees it."""
    ends, up, down = [], ssl.MemoryBIO(), ssl.MemoryBIO()
    for protocol, name, pipes, side in (
        (ssl.PROTOCOL_TLS_CLIENT, client, (down, up), {"server_hostname": "localhost"}),
        (ssl.PROTOCOL_TLS_SERVER, server, (up, down), {"server_side": True}),
    ):
        files = TlsFiles(folder / f"{name}.pem", folder / f"{name}.key", folder / authority)
        assert read_validated(files) == (files.key.read_bytes(), files.certificate.read_bytes(), files.authority.read_bytes())
        context = ssl.SSLContext(protocol)
        context.verify_mode = ssl.CERT_REQUIRED
        context.verify_flags |= NO_CHECK_TIME
        context.load_cert_chain(files.certificate, files.key)
        context.load_verify_locations(files.authority)
        ends.append(context.wrap_bio(*pipes, **side))
    for end in ends * 3:
        with suppress(ssl.SSLWantReadError):
            end.do_handshake()
    return ends[1].getpeercert()


@pytest.mark.parametrize(("name", "role"), [("worker-1", "worker"), ("operator", "operator"), ("client", "client")])
def test_a_certificate_keeps_its_role(stored, name, role):
    caller = caller_from_certificate(
        certificate_names(verified_client(stored / "b618f2f7/certs", "authority.pem", "coordinator", name)), "roost"
    )
    assert (caller.name, caller.role.value) == (name, role)


def test_a_certificate_from_before_roles_still_verifies(stored):
    assert verified_client(stored / "92a9d07/certs", "ca.pem", "node", "node")["subject"] == ((("commonName", "localhost"),),)


def test_a_stored_authority_signs_new_certificates(stored):
    folder = stored / "b618f2f7/certs"
    assert run("roost.cli", "certs", "add", str(folder), "worker", "worker-2", environment=clean_environment()).returncode == 0
    assert (
        caller_from_certificate(certificate_names(verified_client(folder, "authority.pem", "coordinator", "worker-2")), "roost").name
        == "worker-2"
    )
