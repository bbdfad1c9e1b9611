"""Stores that the real Ollama and huggingface_hub have written, and hub names, served by `roost serve`. The hub is a stand-in."""

import json
import subprocess
import sys
from pathlib import Path

import httpx
import pytest
import stub_hub as stub_hub_module
from engine_subjects import needs_xllamacpp
from example_cluster import needs
from foreground import eventually
from hang_timeout import HANG_TIMEOUT_S
from installed_servers import ollama
from serve_process import serving
from stub_hub import stub_hub
from tiny_gguf import write_tiny_gguf

from roost.cluster.models.builtin_models import builtin_catalogue
from roost.worker.model_files.store.model_store import ModelStore

pytestmark = [pytest.mark.slow, needs_xllamacpp]
QUESTION = [{"role": "user", "content": "What is the capital of France?"}]


@pytest.fixture(scope="module")
def real_model():
    builtin = builtin_catalogue()
    return ModelStore(builtin, Path("~/.cache/roost/models").expanduser()).prepare(builtin.get("smollm2-135m-instruct"), print)


def run(command, environment):
    done = subprocess.run(
        command, env=environment, stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=HANG_TIMEOUT_S, check=False
    )
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def state_of(folder):
    return {path: (path.lstat().st_size, path.lstat().st_mtime_ns, path.lstat().st_mode) for path in folder.rglob("*")}


def chat(served, model, **fields):
    response = served.http.post("/chat/completions", json={"model": model, "messages": QUESTION, **fields})
    assert response.is_success, response.text
    return response.json()


def unloadable(folder):
    path = write_tiny_gguf(folder / "bad.gguf")
    path.write_bytes(path.read_bytes().replace(b"blk.0.attn_q.weight", b"blk.0.attn_z.weight"))
    return path


def loads(served):
    return sum(" loaded in " in line for line in served.roost("models", "history").splitlines())


@needs("ollama")
def test_the_stores_of_ollama_and_the_hub_are_found_served_and_left_unchanged(tmp_path, real_model, monkeypatch):
    def download():
        run(
            [sys.executable, "-c", "import huggingface_hub as h; h.hf_hub_download('org/tiny-GGUF', 'tiny-Q8_0.gguf')"],
            hub.environment(tmp_path),
        )

    def create(name, text):
        (tmp_path / "Modelfile").write_text(text)
        run(["ollama", "create", name, "--file", tmp_path / "Modelfile"], server.environment)

    (tmp_path / "ollama").mkdir()
    store, cache = tmp_path / "ollama/store", tmp_path / "hf/hub"
    with stub_hub() as hub, ollama(tmp_path / "ollama", OLLAMA_MODELS=str(store)) as server:
        create("smol:135m", f"FROM {real_model}\n")
        create("brief", f"FROM smol:135m\nSYSTEM {'Be brief. ' * 30}\nPARAMETER num_predict 2\nPARAMETER temperature 0\n")
        hub.publish("org/tiny-GGUF", "tiny-Q8_0.gguf", write_tiny_gguf(tmp_path / "first.gguf").read_bytes())
        download()
        before = state_of(store), state_of(cache)
        with serving(tmp_path, OLLAMA_MODELS=str(store), HF_HOME=str(tmp_path / "hf"), HOME=str(tmp_path)) as served:
            assert {"smol:135m", "brief:latest", "org/tiny-GGUF:Q8_0"} <= served.models()
            assert not any(name.startswith("smollm2") for name in served.models())
            assert served.http.get("/models/smollm2-135m-instruct").is_success
            plain, brief = chat(served, "smol:135m", max_tokens=9, temperature=0), chat(served, "brief")
            assert "Paris" in plain["choices"][0]["message"]["content"]
            assert brief["usage"]["completion_tokens"] == 2
            assert brief["usage"]["prompt_tokens"] > plain["usage"]["prompt_tokens"] + 50

            def text():
                body = {"model": "org/tiny-GGUF:Q8_0", "prompt": "ba be", "max_tokens": 16, "temperature": 0}
                return served.http.post("/completions", json=body).raise_for_status().json()["choices"][0]["text"]

            first = text()
            assert (state_of(store), state_of(cache)) == before
            monkeypatch.setattr(stub_hub_module, "COMMIT", "2" * 40)
            hub.publish("org/tiny-GGUF", "tiny-Q8_0.gguf", write_tiny_gguf(tmp_path / "second.gguf", seed=2).read_bytes())
            download()
            eventually(lambda: text() != first)
            create("brief", "FROM smol:135m\nPARAMETER num_predict 3\n")
            eventually(lambda: chat(served, "brief", temperature=0)["usage"]["completion_tokens"] == 3)


@needs("ollama")
def test_the_ollama_command_pulls_a_hub_model_through_roost_and_runs_it(tmp_path, real_model):
    (tmp_path / "ollama").mkdir()
    with stub_hub() as hub, ollama(tmp_path / "ollama") as unused:
        hub.publish("org/smol", "smol-Q8_0.gguf", real_model.read_bytes())
        with serving(tmp_path, "--allow-pull", **hub.environment(tmp_path)) as served:
            address = str(served.http.base_url).removesuffix("/v1/")
            environment = {**unused.environment, "OLLAMA_HOST": address}
            page = {"Origin": "http://localhost:3000"}
            assert httpx.post(f"{address}/api/pull", json={"model": "hf.co/org/smol"}, headers=page, trust_env=False).status_code == 403
            wrong = httpx.post(f"{address}/api/pull", json={"model": "hf.co/org/smol:Q2_K"}, trust_env=False)
            assert (wrong.status_code, "Q8_0" in wrong.text) == (400, True)
            run(["ollama", "pull", "hf.co/org/smol:Q8_0"], environment)
            assert run(["ollama", "list"], environment).split()[4::5] == ["org/smol:Q8_0", "hf.co/org/smol:Q8_0"]
            assert run(["ollama", "run", "hf.co/org/smol:Q8_0", "What is the capital of France? One word."], environment).strip()


def test_a_hub_name_is_downloaded_once_and_then_needs_no_hub(tmp_path):
    with stub_hub() as hub:
        for seed, tag in enumerate(("Q4_K_M", "Q8_0")):
            hub.publish("org/tiny-GGUF", f"tiny-{tag}.gguf", write_tiny_gguf(tmp_path / "tiny.gguf", seed=seed).read_bytes())
        with serving(tmp_path, "org/tiny-GGUF", "--allow-pull", **hub.environment(tmp_path)) as served:
            assert [path.name for path in (tmp_path / "store").glob("fetched-*/*.gguf")] == ["tiny-Q4_K_M.gguf"]
            served.roost("pull", "hf.co/org/tiny-GGUF:Q8_0", "org/tiny-GGUF:q8_0")
            assert served.http.get("/models/hf:org/tiny-GGUF:q8_0").json()["root"] == "org/tiny-GGUF:Q8_0"
            hub.publish("org/bad-GGUF", "bad-Q8_0.gguf", unloadable(tmp_path).read_bytes())
            pull = f"{str(served.http.base_url).removesuffix('/v1/')}/api/pull"
            hub.publish("org/added-GGUF", "added-Q8_0.gguf", (tmp_path / "tiny.gguf").read_bytes())
            served.roost("models", "add", "org/added-GGUF:Q8_0", "--cluster", "--source", "hf:org/added-GGUF:Q8_0")
            served.http.post(pull, json={"model": "hf.co/org/added-GGUF:Q8_0", "stream": False}).raise_for_status()
            assert served.complete("hf.co/org/added-GGUF:Q8_0").status_code == 200
            for _ in range(2):
                assert "error" in served.http.post(pull, json={"model": "hf.co/org/bad-GGUF"}).text.splitlines()[-1]
            eventually(lambda: "org/bad-GGUF" not in served.models())
    with serving(tmp_path, "hf:org/tiny-GGUF", **hub.environment(tmp_path)) as served:
        assert all(served.complete(name).is_success for name in ("org/tiny-GGUF", "hf.co/org/tiny-GGUF:Q8_0"))
        assert "org/tiny-GGUF:Q8_0" in served.roost("models", "files", "--json", f"--state-dir={tmp_path / 'state'}")


def test_two_names_of_one_model_alternate_with_one_load_in_every_api(tmp_path, real_model):
    (tmp_path / "models.toml").write_text(f"""
[models.long]
source = "path:{real_model}"
request = {{ defaults.max_tokens = 6, forced = {{ temperature = 0, ignore_eos = true }} }}
variants.short = {{ forced = {{ max_tokens = 2, temperature = 0 }}, system = "Be brief." }}
[models.broken]
source = "path:{tmp_path}/late.gguf"
[groups.either]
models = ["short"]
""")
    with serving(tmp_path, tmp_path / "models.toml") as served:
        assert served.models() == {"long", "short", "either"}
        for _ in range(20):
            assert [chat(served, name)["usage"]["completion_tokens"] for name in ("long", "short")] == [6, 2]
        root = str(served.http.base_url).removesuffix("/v1/")
        body = {"model": "short", "messages": QUESTION, "max_tokens": 50}
        assert chat(served, "either", max_tokens=50)["usage"]["completion_tokens"] == 2
        assert served.http.post("/messages", json=body).json()["usage"]["output_tokens"] == 2
        assert served.http.post("/responses", json={"model": "short", "input": "Hello"}).json()["usage"]["output_tokens"] == 2
        assert served.http.post(f"{root}/api/chat", json={**body, "stream": False}).json()["eval_count"] == 2
        assert served.roost("generate", "short", QUESTION[0]["content"], "--chat", "--max-tokens=50").strip() == "The capital"
        assert served.http.post(f"{root}/api/show", json=body).json()["capabilities"] == ["completion"]
        key = json.loads(served.roost("api-keys", "create", "k", "--model", "short", "--json"))["secret"]
        assert [served.complete(name, Authorization=f"Bearer {key}").status_code for name in ("short", "long")] == [200, 403]
        eventually(lambda: {"long", "short"} <= set(served.roost("usage", "--by", "model").split()))
        assert loads(served) == 1
        served.roost("unload", "short")
        eventually(lambda: not served.http.get("/models/long").json()["loaded"])
        write_tiny_gguf(tmp_path / "late.gguf")
        eventually(lambda: "broken" in served.models())
        assert served.complete("broken").is_success


def test_thinking_is_listed_if_the_template_has_it_and_an_upload_needs_no_extension(tmp_path):
    write_tiny_gguf(tmp_path / "thinker", chat_template="{% if enable_thinking %}<think>{% endif %}{{ messages[0].content }}")
    with serving(tmp_path, write_tiny_gguf(tmp_path / "plain")) as served:
        served.roost("models", "add", "thinker", "--cluster", "--source", str(tmp_path / "thinker"))
        assert served.complete("thinker").is_success
        url = f"{str(served.http.base_url).removesuffix('/v1/')}/api/show"
        eventually(lambda: "thinking" in served.http.post(url, json={"model": "thinker"}).json()["capabilities"])
        assert "thinking" not in served.http.post(url, json={"model": "plain"}).json()["capabilities"]


def test_a_file_that_llama_cpp_rejects_points_to_adoption_and_a_pull_needs_its_flag(tmp_path):
    with stub_hub() as hub, serving(tmp_path, unloadable(tmp_path), **hub.environment(tmp_path)) as served:
        message = served.complete("bad").json()["error"]["message"]
        assert "attn_q" in message
        assert "--adopt" in message
        refused = served.http.post(f"{str(served.http.base_url).removesuffix('/v1/')}/api/pull", json={"model": "hf.co/o/r"})
        assert (refused.status_code, "--allow-pull" in refused.text, "roost pull" in refused.text) == (403, True, True)
