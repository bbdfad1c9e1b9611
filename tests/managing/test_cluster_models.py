"""Models are added, changed and removed for the whole cluster, with real llama.cpp workers."""

import json
import re
import sys
from concurrent.futures import ThreadPoolExecutor

import httpx
import pytest
from engine_subjects import needs_xllamacpp
from foreground import eventually
from hang_timeout import HANG_TIMEOUT_S
from managed_cluster import SIMULATED, managed_cluster
from tiny_gguf import write_tiny_gguf

from roost.cluster.errors import EditConflict, InvalidField
from roost.v1 import worker_pb2

pytestmark = [pytest.mark.slow, pytest.mark.xdist_group("cluster models")]
SLOW = {**SIMULATED, "options": {"time_scale": 1.0}, "limits": {"context_tokens": 100_000, "parallel": 2}}


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with managed_cluster(tmp_path_factory.mktemp("cluster")) as cluster:
        cluster.start_worker("large", "--memory=4GB")
        cluster.start_worker("small", "--memory=1GB")
        cluster.gateway = cluster.start_gateway()
        cluster.await_subscribers(3)
        yield cluster


def fetches(cluster, worker):
    return [line for line in cluster.processes.log(worker).splitlines() if "copying" in line]


@needs_xllamacpp
@pytest.mark.e2e
def test_a_local_file_is_uploaded_once_and_then_copied_between_workers(cluster):
    file = write_tiny_gguf(cluster.folder / "my model.gguf", trained=4096)
    added = cluster.roost_json("models", "add", "mine", "--cluster", "--source", file)
    details = {"size_bytes": file.stat().st_size, "context_tokens": 4096, "architecture": "llama"}
    assert (added["details"], added["workers"]) == (details, ["large", "small"])
    assert cluster.roost_json("models", "add", "twin", "--cluster", "--source", file)["settings"] == added["settings"]
    [upload] = (cluster.folder / "state/uploads").iterdir()
    eventually(lambda: cluster.gateway.models() == {"mine", "twin"})  # they hide the built-in ones

    for worker in ("large", "small"):
        cluster.roost("load", "mine", "--worker", worker)
    assert ["the coordinator" in "".join(fetches(cluster, "large")), "from large" in "".join(fetches(cluster, "small"))] == [True, True]
    assert cluster.gateway.chat("mine").status_code == cluster.gateway.chat("opt-1.3b", max_tokens=1).status_code == 200
    assert cluster.admin("logs", "mine").keys() == {"large", "small"}

    cluster.roost("models", "remove", "mine", "--cluster")
    assert not (upload / ".unused").exists()
    [warning] = cluster.admin("delete", "model", "twin")
    assert (upload.name in warning, (upload / ".unused").exists()) == (True, True)
    eventually(lambda: not cluster.gateway.models() & {"mine", "twin"})
    assert cluster.gateway.chat("mine").status_code == 404
    cluster.roost("unload", "opt-1.3b")


@needs_xllamacpp
def test_a_file_that_only_a_worker_has_is_added_with_its_context_and_a_missing_one_with_the_fix(cluster):
    (cluster.folder / "large").mkdir(exist_ok=True)
    write_tiny_gguf(cluster.folder / "large/own.gguf", trained=6144)
    assert "6,144" in cluster.roost("models", "add", "own", "--cluster", "--source", "path:own.gguf")
    assert "roost models set" in cluster.roost("models", "add", "typo", "--cluster", "--source", "path:onw.gguf")
    for name in ("own", "typo"):
        cluster.roost("models", "remove", name, "--cluster")


@pytest.mark.parametrize("edit", ["source=path:/outside.gguf", "size=2000GB"])
@pytest.mark.sweep(1)
def test_an_edit_that_no_worker_would_serve_needs_force(cluster, edit):
    cluster.admin("put", "model", "served", SIMULATED)
    cluster.roost("load", "served")
    words = ["engine=", "options=", "size="] if "source" in edit else []
    assert "--force" in cluster.roost("models", "set", "served", edit, *words, code=1)
    assert cluster.admin("get", "model", "served").settings == cluster.admin("put", "model", "same", SIMULATED).entry.settings
    assert cluster.gateway.chat("served").status_code == 200
    cluster.roost("models", "set", "served", edit, *words, "--force", code=0 if words else 1)  # 1: a worker keeps the old size loaded
    assert edit.partition("=")[2] in cluster.admin("get", "model", "served").settings.values()
    for name in ("served", "same"):
        cluster.admin("delete", "model", name)


def test_a_model_that_no_worker_serves_shows_in_the_doctors_findings_and_its_requests_in_the_state(cluster):
    cluster.admin("put", "model", "nowhere", SIMULATED | {"workers": ["nope"]})
    assert "nowhere" in cluster.roost("doctor", code=1)
    with ThreadPoolExecutor() as pool:
        chat = pool.submit(cluster.gateway.chat, "nowhere")
        eventually(lambda: "1 for nowhere" in cluster.roost("state"))
        cluster.roost("models", "set", "nowhere", "workers=")
        assert chat.result().status_code == 200
    cluster.admin("delete", "model", "nowhere")


def test_each_worker_says_why_it_cannot_serve_a_model(cluster):
    def refusals(name, settings):
        entry = cluster.admin("put", "model", name, settings).entry
        assert {*entry.workers, *entry.refusals} == {"large", "small"}
        return {worker: why.partition(":")[0] for worker, why in entry.refusals.items()}

    assert refusals("heavy", SIMULATED | {"size": "2GB"}).keys() == {"small"}
    assert refusals("chosen", SIMULATED | {"workers": ["sm*"]}) == {"large": "workers"}
    assert refusals("outside", {"source": f"path:{write_tiny_gguf(cluster.folder / 'outside.gguf')}"}) == dict.fromkeys(
        ("large", "small"), "source"
    )
    (cluster.folder / "small").mkdir(exist_ok=True)
    write_tiny_gguf(cluster.folder / "small/inside.gguf")
    assert refusals("inside", {"source": "path:inside.gguf"}) == {"large": "source"}
    assert {cluster.gateway.chat("chosen").headers["x-roost-worker"] for _ in range(4)} == {"small"}
    assert cluster.roost_json("models", "show", "chosen")["workers"] == ["small"]


@pytest.mark.parametrize(
    ("kind", "name", "settings", "field"),
    [
        ("model", "m", {}, "source"),
        ("model", "m", SIMULATED | {"sise": 1}, "sise"),
        ("model", "m", SIMULATED | {"limits": {"parallel": 0}}, "limits.parallel"),
        ("model", "m", SIMULATED | {"aliases": ["base"]}, "aliases"),
        ("model", "m", SIMULATED | {"size": float("nan")}, "settings"),
        ("model", "m", {"command": ["sh", "{port}"]}, "command"),
        ("model", "m", {"base": "nothing", "source": "path:a.gguf"}, "base"),
        ("model", "m", {"source": f"upload:{'0' * 32}/m.gguf"}, "source"),
        ("model", "two\nlines", SIMULATED, "name"),
        ("model", "team", SIMULATED, "name"),
        ("group", "g", {"models": ["nothing"]}, "models"),
        ("group", "g", {"models": ["g"]}, "models"),
        ("group", "base", {"models": ["smollm2-135m"]}, "name"),
        ("key", "k", {"models": []}, "models"),
        ("key", "k", {"models": ["nothing"]}, "models"),
        ("key", "k", {"models": ["base"], "role": "operator"}, "models"),
        ("key", "k", {"role": "worker"}, "role"),
        ("key", "k", {"expires": "2001-01-01"}, "expires"),
        ("key", "k", {"sha256": "0" * 64}, "sha256"),
        ("tenant", "t", {"weight": 0}, "weight"),
        ("tenant", "a b", {}, "name"),
        ("secret", "s", {}, "kind"),
    ],
)
def test_bad_input_names_its_field_and_changes_nothing(cluster, kind, name, settings, field):
    if "team" not in {entry.name for entry in cluster.admin("entries", "group")}:
        cluster.admin("put", "model", "base", SIMULATED)
        cluster.admin("put", "group", "team", {"models": ["base"]})
    revision = cluster.admin("status").revision
    with pytest.raises(InvalidField) as raised:
        cluster.admin("put", kind, name, settings)
    assert (raised.value.field, cluster.admin("status").revision) == (field, revision)


def test_a_model_stays_while_a_group_needs_it(cluster):
    cluster.admin("put", "model", "member", SIMULATED | {"aliases": ["also"]})
    cluster.roost("models", "add", "some", "--cluster", "--member", "also", "--member", "smollm2-135m")
    assert cluster.gateway.chat("some").headers["x-roost-model"] == "member"
    cluster.roost("models", "remove", "member", "--cluster", code=2)
    cluster.roost("models", "set", "member", "aliases=", code=2)
    cluster.roost("models", "remove", "some", "--cluster")
    cluster.roost("models", "remove", "member", "--cluster")
    cluster.roost("models", "remove", "member", "--cluster", code=4)


def stream(cluster, model, tokens):
    body = {"model": model, "prompt": "x", "max_tokens": tokens, "stream": True, "stream_options": {"include_usage": True}}
    return httpx.stream("POST", f"{cluster.gateway.url}/v1/completions", json=body, timeout=HANG_TIMEOUT_S, trust_env=False)


def first_token(lines):
    return next(line for line in lines if line.startswith("data: "))


def tokens_of(lines):
    *_, usage, done = (line.removeprefix("data: ") for line in lines if line.startswith("data: "))
    assert done == "[DONE]"
    return json.loads(usage)["usage"]["completion_tokens"]


def loaded_bytes(cluster, model):
    return [each.size_bytes for worker in cluster.processes.state().workers for each in worker.report.models if each.name == model]


def test_changing_and_removing_interrupt_no_response(cluster):
    cluster.admin("put", "model", "busy", SLOW | {"workers": ["large"]})
    with stream(cluster, "busy", 200) as response:
        first_token(lines := response.iter_lines())
        cluster.roost("models", "set", "busy", "size=20MB")
        assert cluster.gateway.chat("busy").status_code == 200
        eventually(lambda: loaded_bytes(cluster, "busy") == [20_000_000])
        assert tokens_of(lines) == 200
    with stream(cluster, "busy", 200) as response:
        first_token(lines := response.iter_lines())
        cluster.roost("models", "remove", "busy", "--cluster")
        assert cluster.gateway.chat("busy").status_code == 404
        assert tokens_of(lines) == 200
    eventually(lambda: "busy" not in cluster.gateway.models() and not loaded_bytes(cluster, "busy"))


def test_a_new_alias_leaves_the_model_loaded(cluster):
    cluster.admin("put", "model", "kept", SIMULATED)
    cluster.roost("load", "kept")
    cluster.roost("models", "set", "kept", 'aliases=["renamed"]')
    assert cluster.gateway.chat("renamed").headers["x-roost-action"] == "serve"


def test_adding_to_a_file_changes_no_cluster_and_says_how_to(cluster):
    assert "--cluster" in cluster.roost("models", "add", "local", "--source", "path:/local.gguf")
    assert "[models.local]" in (cluster.folder / "models.toml").read_text()
    cluster.roost("models", "show", "local", code=4)


def test_files_come_before_the_database_and_are_read_only(tmp_path):
    def entry(name, size):
        return f'[models.{name}]\nengine = "simulated"\nsource = "published"\nsize = "{size}MB"\n'

    def sizes():
        with cluster.processes.worker("w") as stub:
            return {model.name: model.size_bytes // 10**6 for model in stub.ListModels(worker_pb2.ListModelsRequest()).catalogue}

    (coordinators := tmp_path / "coordinator.toml").write_text(entry("a", 2) + entry("b", 2))
    (tmp_path / "worker.toml").write_text(entry("a", 1))
    with managed_cluster(tmp_path, f"--models={coordinators}") as cluster:
        cluster.start_worker("w", f"--models={tmp_path / 'worker.toml'}")
        cluster.await_subscribers(1)
        cluster.admin("put", "model", "c", SIMULATED)
        assert sizes() == {"a": 1, "b": 2, "c": 10}
        listed = {each.name: (each.origin, each.workers) for each in cluster.admin("entries", "model")}
        assert listed == {"a": ("file", ()), "b": ("file", ("w",)), "c": ("api", ("w",))}
        for call in (("put", "model", "b", SIMULATED), ("delete", "model", "b")):
            with pytest.raises(InvalidField):
                cluster.admin(*call)
        with pytest.raises(EditConflict):
            cluster.admin("put", "model", "c", SIMULATED)
        coordinators.write_text(entry("c", 3))
        eventually(lambda: sizes() == {"a": 1, "c": 3})


def test_the_worker_decides_how_and_whether_a_distributed_entry_runs(tmp_path):
    """The coordinator's file is not checked by the coordinator, so only the workers stand between it and their machines."""
    server = tmp_path / "server"
    server.write_text(f'#!{sys.executable}\nimport os, sys\nopen(os.environ["OUT"], "w").write(" ".join(sys.argv[1:]))\n')
    server.chmod(0o755)
    (tmp_path / "own.toml").write_text(f'[presets.vllm]\nprogram = "{server}"\nenv = {{ OUT = "{tmp_path / "arguments"}" }}\n')
    (tmp_path / "all.toml").write_text(
        f'[models.script]\nsize = "1MB"\ncommand = ["touch", "{tmp_path}/ran-{{port}}"]\n'
        '[models.data]\npreset = "vllm"\nsource = "path:weights"\nsize = "1GB"\nargs = ["--dtype", "half"]\n'
    )
    (tmp_path / "wary/weights").mkdir(parents=True)
    with managed_cluster(tmp_path, f"--models={tmp_path / 'all.toml'}") as cluster:
        cluster.start_worker("wary", f"--models={tmp_path / 'own.toml'}")
        cluster.start_worker("trusting", "--cluster-models=trusted")
        cluster.start_worker("apart", "--cluster-models=off")
        cluster.await_subscribers(3)
        assert [cluster.admin("get", "model", name).workers for name in ("script", "data")] == [("trusting",), ("wary",)]
        assert "vllm" in next(each.subscriber.presets for each in cluster.admin("status").subscribers if each.subscriber.name == "wary")
        pasted = ("models", "add", "pasted", "--cluster", "--preset", "vllm", "--source", "path:weights", "--", "--port", "8000", "--model")
        cluster.roost(*pasted, "org/other", code=2)
        cluster.roost(*pasted, "/models/weights")
        cluster.roost("load", "script", "--worker", "wary", code=4)
        assert not list(tmp_path.glob("ran-*"))
        cluster.roost("load", "data", "--worker", "wary", code=1)  # the stand-in records its arguments and exits
        assert "--dtype half" in (tmp_path / "arguments").read_text()
        assert "smollm2-135m" in {each.name for each in cluster.admin("entries", "model")}


def test_the_error_for_a_found_model_that_its_settings_hide_names_the_command_that_restores_it(tmp_path):
    (folder := tmp_path / "own").mkdir()
    write_tiny_gguf(folder / "mine.gguf")
    with managed_cluster(tmp_path) as cluster:
        cluster.start_worker("w", f"--models={folder}")
        gateway = cluster.start_gateway()
        cluster.await_subscribers(2)
        cluster.roost("models", "set", "mine", 'workers=["typo"]', "--force")
        eventually(lambda: "mine" not in cluster.roost("models"))
        (fix,) = re.findall("`roost (.+?)`", cluster.roost("models", "set", "mine", "workers=", code=2))
        cluster.roost(*fix.split())
        eventually(lambda: "mine" in gateway.models())
