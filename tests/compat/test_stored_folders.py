"""What release de396cc3 added opens whole: model servers in catalogues, fetched files, measurements, and the state folders of a cluster."""

import json
import os
import tomllib

import pytest
from fork_server import run
from local_cluster import clean_environment
from stored_releases import with_new_keys

from roost.cli.enrolment.state import FirstMachineConfig, JoinedMachineConfig, StateFolder
from roost.gossip.keys import read_key_file
from roost.infra.auth.tokens import KnownTokens
from roost.infra.catalogue_file import read_catalogue
from roost.infra.tls import TlsFiles, read_validated
from roost.worker.control.model_sizes import _read as read_measurement


@pytest.fixture
def files(stored):
    return stored / "de396cc3"


def roost(*words):
    done = run("roost.cli", *map(str, words), environment=clean_environment())
    assert done.returncode == 0, done.stderr
    return done.stdout


def loads(folder, name, key=None):
    return all(read_validated(TlsFiles(folder / f"{name}.pem", folder / f"{key or name}.key", folder / "authority.pem")))


def holder(tokens, token):
    caller = KnownTokens(tokens).caller(f"Bearer {token.read_text().strip()}")
    return caller.role.value, caller.tenant


def test_a_catalogue_keeps_its_servers_adapters_and_values(files):
    written, catalogue = tomllib.loads((files / "models.toml").read_text())["models"], read_catalogue(files / "models.toml", "")
    assert set(catalogue.names) == set(written)
    for name, entry in written.items():
        spec = catalogue.get(name)
        assert (spec.source, spec.base, spec.idle_unload_s) == (
            entry.get("source", ""),
            entry.get("base", ""),
            entry.get("idle_unload_s", 0),
        )
        assert entry.get("options", {}).items() <= spec.options.items()
    qwen, chat = catalogue.get("qwen"), catalogue.get("chat")
    assert (qwen.preset, qwen.args, qwen.size_bytes, chat.gpus, chat.size_bytes) == ("vllm", ("--enforce-eager",), 20e9, 1, 2.5e9)
    assert list(catalogue.get("swapped").command) == written["swapped"]["command"]


@pytest.mark.slow
def test_a_model_cache_is_used_without_downloading_or_quantizing_again(files):
    cache = files / "cache"
    for stamp in cache.rglob("*.ok"):  # git keeps no times, and a stamp holds only for the time that it names
        os.utime(stamp.with_name(stamp.name.partition(".gguf")[0] + ".gguf"), ns=(json.loads(stamp.read_text())["modified_ns"],) * 2)
    before = {path: path.stat().st_mtime_ns for path in cache.rglob("*.gguf")}
    roost("prepare", "tiny", "tiny-q8", "fetched", "--models", cache / "models.toml", "--models-dir", cache)
    assert {path: path.stat().st_mtime_ns for path in cache.rglob("*.gguf")} == before
    assert len(before) == 3


def test_a_measurement_keeps_its_size(files):
    assert [read_measurement(path).size_bytes for path in files.glob("cache/measured/*.json")] == [16_361_779]


def test_a_certificate_folder_still_signs_and_knows_its_token(files):
    folder = with_new_keys(files / "certs")
    roost("certs", "add", folder, "client", "later")
    assert all(loads(folder, name) for name in ("coordinator", "operator", "client", "worker-1", "client-later"))
    assert holder(folder / "tokens", folder / "operator.token") == ("operator", "")
    assert holder(files / "tokens", files / "ada.token") == ("client", "shop")


def test_the_first_machine_restarts_with_its_authority_settings_members_and_log(files):
    path = with_new_keys(files / "cluster")
    folder, audit, settings = StateFolder(path), (path / "audit.jsonl").read_text(), json.loads((path / "cluster.json").read_text())
    pin = folder.pin()
    roost("init", "--dir", path, "--no-start")
    assert folder.pin() == pin
    assert settings.items() <= folder.read("cluster.json", FirstMachineConfig).model_dump(mode="json").items()
    assert "feb3b208" in [each["id"] for each in json.loads(roost("join-token", "list", "--json", "--dir", path))["tokens"]]
    assert [each["name"] for each in json.loads(roost("nodes", "list", "--json", "--dir", path))["nodes"]] == ["second"]
    assert all(loads(path, name) for name in ("coordinator", "gateway", "operator", "sidecar"))
    assert [holder(path / "tokens", path / name)[0] for name in ("api.token", "operator.token")] == ["client", "operator"]
    assert (path / "audit.jsonl").read_text().startswith(audit)
    assert len(read_key_file(path / "gossip.keys")) == 1


@pytest.mark.parametrize(("release", "roles"), [("de396cc3", ("worker", "sidecar")), ("d93fb81c", ("worker",))])
def test_a_joined_machine_keeps_its_settings_and_certificates(stored, release, roles):
    path = with_new_keys(stored / release / "node", "node")
    config = StateFolder(path).read("node.json", JoinedMachineConfig)
    assert config.model_dump(mode="json", exclude_unset=True) == json.loads((path / "node.json").read_text())
    assert all(loads(path, name, "node") for name in roles)
