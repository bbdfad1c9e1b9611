"""A desktop user's settings, memory and removals under `roost serve`, with the real Ollama's store and command. The hub is a stand-in."""

import json
import re
import signal
import subprocess
from datetime import UTC, datetime

import pytest
from engine_subjects import needs_xllamacpp
from example_cluster import needs
from foreground import eventually
from gguf_headers import write_projector_header
from hang_timeout import HANG_TIMEOUT_S
from installed_servers import ollama
from serve_process import ROOST, serving
from stub_hub import stub_hub
from tiny_encoders import write_tiny_bert
from tiny_gguf import write_tiny_gguf

pytestmark = [pytest.mark.slow, needs_xllamacpp]
TEMPLATE = "{% for message in messages %}{{ message.content }} {% endfor %}"
HELLO = [{"role": "user", "content": "ba be"}]


def chat_model(path, **more):
    path.parent.mkdir(exist_ok=True)
    return write_tiny_gguf(path, chat_template=TEMPLATE, only_words=True, **more)


def output_tokens(served, model):
    response = served.http.post("/chat/completions", json={"model": model, "messages": HELLO, "ignore_eos": True})
    assert response.is_success, response.text
    return response.json()["usage"]["completion_tokens"]


def loaded(served):
    return {each["name"]: each for each in served.http.get(f"{served.root}/api/ps").json()["models"]}


def minutes_left(served, model):
    ends_at = datetime.fromisoformat(eventually(lambda: loaded(served).get(model))["expires_at"])
    return (ends_at - datetime.now(UTC)).total_seconds() / 60


def downloads(folder):
    return sorted(path.name for path in (folder / "store").glob("fetched-*/*.gguf"))


@needs("ollama")
@pytest.mark.sweep(0)
def test_a_user_of_ollama_lists_changes_pulls_and_removes_models(tmp_path):
    def command(*words, host=None, code=0):
        environment = server.environment | ({"OLLAMA_HOST": host.root} if host else {})
        done = subprocess.run(
            ["ollama", *words],
            env=environment,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=HANG_TIMEOUT_S,
            check=False,
        )
        assert done.returncode == code, done.stdout + done.stderr
        return done.stderr if code else done.stdout

    def create(name, text):
        (tmp_path / "Modelfile").write_text(text)
        command("create", name, "--file", tmp_path / "Modelfile")

    def state_of_store():
        return {path: (path.lstat().st_size, path.lstat().st_mtime_ns) for path in store.rglob("*")}

    (tmp_path / "ollama").mkdir()
    store, file = tmp_path / "ollama/store", chat_model(tmp_path / "tiny.gguf")
    with stub_hub() as hub, ollama(tmp_path / "ollama", OLLAMA_MODELS=str(store)) as server:
        create("tiny:1m", f"FROM {file}\nPARAMETER num_predict 5\n")
        create("Pirate", "FROM tiny:1m\nSYSTEM bo bi\nPARAMETER num_predict 2\n")
        create("embedder", f"FROM {write_tiny_bert(tmp_path / 'bert.gguf')}\n")
        hub.publish("org/other-GGUF", "other-Q8_0.gguf", chat_model(tmp_path / "other.gguf", seed=2).read_bytes())
        before, variables = state_of_store(), hub.environment(tmp_path) | {"OLLAMA_MODELS": str(store), "HOME": str(tmp_path)}

        with serving(tmp_path, **variables) as served:
            listed = [line.split()[0] for line in command("list", host=served).splitlines()[1:]]
            assert sorted(listed) == ["Pirate:latest", "embedder:latest", "tiny:1m"]
            sizes = {each["name"]: each["size"] for each in served.http.get(f"{served.root}/api/tags").json()["models"]}
            assert sizes["tiny:1m"] == pytest.approx(file.stat().st_size, rel=0.01)
            command("run", "pirate", "ba be", host=served)
            assert list(eventually(lambda: loaded(served))) == ["tiny:1m"]
            assert 20 < minutes_left(served, "tiny:1m") <= 30
            assert command("show", "pirate", "--system", host=served).strip() == "bo bi"
            assert command("show", "pirate", "--parameters", host=served).split() == ["num_predict", "2"]
            assert served.http.post(f"{served.root}/api/show", json={"model": "embedder"}).json()["capabilities"] == ["embedding"]
            served.roost("models", "set", "pirate", "request.defaults.max_tokens=3", "limits.context_tokens=512")
            assert (output_tokens(served, "PIRATE"), output_tokens(served, "tiny:1m")) == (3, 5)
            served.roost("models", "set", "tiny:1m", "limits.context_tokens=256")
            served.roost("models", "set", "pirate", "request.defaults.top_k=9")

        with serving(tmp_path, "--allow-pull", "--idle-unload=1s", ROOST_GATEWAY_MAX_BODY_BYTES="10000", **variables) as served:
            assert output_tokens(served, "Pirate") == 3
            shown = json.loads(served.roost("models", "show", "Pirate", "--json"))
            assert shown["file"].startswith(f"{store}/blobs/")
            assert shown["effective_settings"]["limits.context_tokens"] == {"value": 256, "origin": "set"}
            assert shown["effective_settings"]["request.system"] == {"value": "bo bi", "origin": "found"}
            create("Pirate", "FROM tiny:1m\nSYSTEM bi bo\nPARAMETER num_predict 4\n")
            before = state_of_store()
            eventually(lambda: command("show", "pirate", "--system", host=served).strip() == "bi bo")
            assert output_tokens(served, "Pirate") == 3
            served.roost("models", "set", "pirate", "request.defaults.max_tokens=", "limits.context_tokens=")
            assert output_tokens(served, "Pirate") == 4
            assert "context_tokens =" not in served.roost("models", "show", "tiny:1m")
            served.roost("models", "add", "any", "--cluster", "--member", "tiny:1m")
            command("rm", "any", host=served, code=1)
            served.roost("models", "remove", "any")

            command("pull", "pirate", host=served)
            command("pull", "hf.co/org/other-GGUF:Q8_0", host=served)
            eventually(lambda: not loaded(served))
            assert downloads(tmp_path) == ["other-Q8_0.gguf"]
            assert "hf.co/org/other-GGUF:Q8_0" in command("list", host=served)
            served.roost("models", "set", "org/other-GGUF:Q8_0", "aliases=hf.co/org/other-GGUF:Q8_0,gpt-4o")
            command("rm", "gpt-4o", host=served)
            assert (downloads(tmp_path), "gpt-4o" in served.models()) == (["other-Q8_0.gguf"], False)
            command("rm", "hf.co/org/other-GGUF:q8_0", host=served)
            assert downloads(tmp_path) == []
            assert "other" not in command("list", host=served)
            served.roost("pull", "pirate")
            (tmp_path / "Modelfile").write_text(f"FROM {file}\n")
            creating = ("create", "new", "--file", tmp_path / "Modelfile")
            for words in (("rm", "tiny:1m"), ("pull", "qwen3:8b"), ("cp", "tiny:1m", "copy"), ("push", "tiny:1m"), creating):
                assert "Roost" in command(*words, host=served, code=1).strip().splitlines()[-1]
            assert state_of_store() == before

            assert "tiny:1m" in served.run("models", "set", "pirate", "limits.context_tokens=256").stderr
            command("rm", "tiny:1m")
            eventually(lambda: "tiny:1m" not in served.roost("models", "--all", "--json"))  # for both the scheduler and the worker
            assert "context_tokens = 256" in served.roost("models", "show", "pirate")
            served.roost("models", "set", "pirate", "limits.context_tokens=384")
            assert "context_tokens = 384" in served.roost("models", "show", "pirate")
            served.roost("models", "set", "pirate", "limits.context_tokens=")
            assert "context_tokens =" not in served.roost("models", "show", "pirate")


def test_a_hub_model_is_kept_until_one_command_removes_it_and_an_interrupted_pull_resumes(tmp_path):
    content = chat_model(tmp_path / "own/mine.gguf", blocks=40).read_bytes()
    with stub_hub() as hub:
        for name in ("first", "second"):
            hub.publish(f"org/{name}-GGUF", f"{name}-Q8_0.gguf", content)
        with serving(tmp_path, "hf:org/first-GGUF:Q8_0", **hub.environment(tmp_path)) as served:
            assert served.models() == {"org/first-GGUF:Q8_0"}
        with serving(tmp_path, tmp_path / "own", **hub.environment(tmp_path)) as served:
            assert served.complete("org/first-GGUF:Q8_0").is_success
            refused = served.http.request("DELETE", f"{served.root}/api/delete", json={"model": "org/first-GGUF:Q8_0"})
            assert refused.status_code == 403
            twin = chat_model(tmp_path / "own/twin.gguf")
            eventually(lambda: "twin" in served.models())
            served.roost("models", "set", "twin", "idle_unload_s=5m")
            twin.unlink()
            eventually(lambda: "twin" not in served.models())
            served.roost("models", "add", "twin", "--cluster", "--source", "hf:org/first-GGUF:Q8_0")
            assert "freed" not in served.roost("models", "remove", "TWIN")
            served.roost("models", "set", "org/first-GGUF:Q8_0", "aliases=short")
            assert "freed" in served.roost("models", "remove", "hf.co/org/first-GGUF:Q8_0")
            assert downloads(tmp_path) == []
            assert str(tmp_path / "own/mine.gguf") in served.roost("models", "remove", "mine", code=2)

            hub.stalls_at = len(content) * 3 // 4
            with subprocess.Popen([*ROOST, "pull", "hf:org/second-GGUF:Q8_0"], env=served.environment) as pulling:
                eventually(lambda: any(path.stat().st_size > len(content) // 4 for path in (tmp_path / "store").glob("*/*.fetching/**/*")))
                pulling.send_signal(signal.SIGTERM)
            hub.stalls_at = 0
            eventually(lambda: served.models() == {"mine"})
            assert "prune" in served.roost("models", "remove", "hf:org/second-GGUF:Q8_0", code=4)
            hub.asked.clear()
            served.roost("pull", "hf:org/second-GGUF:Q8_0")
            served.roost("pull", "hf:org/second-GGUF")
            served.roost("models", "remove", "org/second-GGUF:Q8_0")
            eventually(lambda: served.models() == {"mine", "org/second-GGUF"})
            assert served.complete("hf.co/org/second-GGUF").is_success
            assert downloads(tmp_path) == ["second-Q8_0.gguf"]
            assert any(int(found[1]) > len(content) // 4 for each in hub.asked if (found := re.search(r"bytes=(\d+)-$", each)))


def test_an_entry_without_a_source_changes_a_folders_model_and_keep_alive_sets_its_time(tmp_path):
    for name in ("Gull", "tern", "kept"):
        chat_model(tmp_path / f"own/{name}.gguf")
    entries = '[models.gull]\nrequest.forced.max_tokens = 2\n[models.kept]\nidle_unload_s = "never"\n'
    (tmp_path / "models.toml").write_text(f'folders = ["own"]\n{entries}[models.trn]\ngpus = 0\n')
    (tmp_path / "own/cut.gguf").write_bytes((tmp_path / "own/tern.gguf").read_bytes()[:-1000])
    write_projector_header(tmp_path / "own/mmproj-kept-F16.gguf", 2048)
    with serving(tmp_path, tmp_path / "models.toml") as served:

        def generate(model, keep_alive, **headers):
            body = {"model": model, "prompt": "ba", "stream": False, "keep_alive": keep_alive, "options": {"num_predict": 1}}
            return served.http.post(f"{served.root}/api/generate", json=body, headers=headers)

        assert output_tokens(served, "Gull") == 2
        served.roost("models", "set", "gull", "aliases=bird", "variants.long.forced.max_tokens=4")
        assert (output_tokens(served, "bird"), output_tokens(served, "long")) == (2, 4)
        eventually(lambda: served.models() == {"Gull", "bird", "long", "tern", "kept"})
        assert "request.forced.max_tokens = 2  # models.toml" in served.roost("models", "show", "gull")
        assert "options.draft" in served.roost("models", "set", "tern", "options.draft=/etc/other.gguf", code=2)
        assert "tern" in served.roost("models", "set", "gull", "aliases=tern", code=2)
        assert served.roost("generate", "GULL", "ba be", "--max-tokens=1")
        served.roost("models", "remove", "bird")
        eventually(lambda: served.models() == {"Gull", "long", "tern", "kept"})

        served.server.printed("truncated")
        assert "did you mean tern" in served.roost("doctor", "--models", str(tmp_path / "models.toml"))
        assert "options.mmproj" in served.complete("kept").json()["error"]["message"]
        served.roost("models", "set", "kept", 'options.mmproj=""')
        assert served.complete("kept").is_success
        assert minutes_left(served, "kept") > 10**6
        for keep_alive, minutes in (("1h30m", 90), (1200, 20)):
            generate("tern", keep_alive).raise_for_status()
            eventually(lambda minutes=minutes: minutes - 10 < minutes_left(served, "tern") <= minutes)
        generate("tern", -1).raise_for_status()
        generate("tern", "soon").raise_for_status()
        served.complete("tern").raise_for_status()
        assert minutes_left(served, "tern") > 10**6
        generate("tern", "100ms").raise_for_status()
        eventually(lambda: "tern" not in loaded(served))

        key = json.loads(served.roost("api-keys", "create", "k", "--model", "tern", "--json"))["secret"]
        assert [served.complete(name, Authorization=f"Bearer {key}").status_code for name in ("TERN", "gull")] == [200, 403]


@pytest.mark.sweep(0)
def test_a_removed_models_download_is_deleted_after_a_response_that_outlasts_the_command(tmp_path):
    name = "org/m-GGUF:Q8_0"
    with stub_hub() as hub:
        hub.publish("org/m-GGUF", "m-Q8_0.gguf", chat_model(tmp_path / "m.gguf", trained=131_072).read_bytes())
        with serving(tmp_path, f"hf:{name}", **hub.environment(tmp_path)) as served:
            endless = {"model": name, "messages": HELLO, "ignore_eos": True, "stream": True, "max_tokens": 130_000}
            with served.http.stream("POST", "/chat/completions", json=endless) as response:
                lines = response.iter_lines()
                next(lines)
                served.roost("models", "remove", name)
                assert downloads(tmp_path) == ["m-Q8_0.gguf"]
            eventually(lambda: not downloads(tmp_path))


@pytest.mark.sweep(0)
def test_a_removed_models_download_is_deleted_although_its_name_returns_with_another_file(tmp_path):
    with stub_hub() as hub:
        for name, trained in (("old", 131_072), ("new", 4096)):
            hub.publish(f"org/{name}-GGUF", f"{name}-Q8_0.gguf", chat_model(tmp_path / f"{name}.gguf", trained=trained).read_bytes())
        with serving(tmp_path, str(chat_model(tmp_path / "own/own.gguf").parent), **hub.environment(tmp_path)) as served:
            served.roost("models", "add", "m", "--cluster", "--source=hf:org/old-GGUF:Q8_0")
            endless = {"model": "m", "messages": HELLO, "ignore_eos": True, "stream": True, "max_tokens": 130_000}
            with served.http.stream("POST", "/chat/completions", json=endless) as response:
                lines = response.iter_lines()
                next(lines)
                served.roost("models", "remove", "m")
                served.roost("models", "add", "m", "--cluster", "--source=hf:org/new-GGUF:Q8_0")
                assert "old-Q8_0.gguf" in downloads(tmp_path)
            assert served.complete("m").is_success
            eventually(lambda: downloads(tmp_path) == ["new-Q8_0.gguf"])
            assert "m" in {name.removesuffix(":latest") for name in loaded(served)}


@pytest.mark.sweep(0)
def test_a_file_loses_a_model_with_its_download_but_not_through_a_variants_name(tmp_path):
    def roost(*words):
        done = subprocess.run([*ROOST, *words], cwd=tmp_path, env=environment, capture_output=True, text=True, check=False)
        return done.returncode

    (tmp_path / "models.toml").write_text(
        '[models.big]\nsource = "hf:org/big-GGUF:Q8_0"\nvariants.pirate.system = "bo"\naliases = ["large", "big:latest"]\n'
    )
    with stub_hub() as hub:
        hub.publish("org/big-GGUF", "big-Q8_0.gguf", chat_model(tmp_path / "big.gguf").read_bytes())
        environment = hub.environment(tmp_path) | {"ROOST_MODELS_DIR": str(tmp_path / "store"), "XDG_STATE_HOME": str(tmp_path)}
        assert roost("pull", "big", "--models=models.toml") == 0
    assert (roost("models", "remove", "pirate"), downloads(tmp_path)) == (2, ["big-Q8_0.gguf"])
    assert (roost("models", "remove", "large"), downloads(tmp_path)) == (0, ["big-Q8_0.gguf"])
    assert (roost("models", "remove", "big:latest"), downloads(tmp_path)) == (0, ["big-Q8_0.gguf"])
    assert "aliases = []" in (tmp_path / "models.toml").read_text()
    assert (roost("models", "prune", "--unlisted"), downloads(tmp_path)) == (0, ["big-Q8_0.gguf"])
    assert (roost("models", "remove", "BIG"), downloads(tmp_path)) == (0, [])


@pytest.mark.parametrize(("host", "has_stores"), [("127.0.0.1", True), ("0.0.0.0", False)])
def test_a_hub_name_brings_other_programs_models_along_only_on_loopback(tmp_path, host, has_stores):
    private = chat_model(tmp_path / "cache/private.gguf")
    with stub_hub() as hub:
        hub.publish("org/first-GGUF", "first-Q8_0.gguf", private.read_bytes())
        variables = hub.environment(tmp_path) | {"LLAMA_CACHE": str(private.parent), "HOME": str(tmp_path)}
        with serving(tmp_path, "hf:org/first-GGUF:Q8_0", f"--host={host}", "--no-require-keys", **variables) as served:
            assert served.models() == {"org/first-GGUF:Q8_0", *["private"] * has_stores}


def test_the_advice_after_a_removal_frees_only_that_models_file(tmp_path):
    def roost(*words):
        return subprocess.run([*ROOST, *words], cwd=tmp_path, env=environment, capture_output=True, text=True, check=True).stdout

    (tmp_path / "own.toml").write_text("".join(f'[models.{name}]\nsource = "hf:org/{name}-GGUF:Q8_0"\n' for name in "ab"))
    with stub_hub() as hub:
        for name in "ab":
            hub.publish(f"org/{name}-GGUF", f"{name}-Q8_0.gguf", chat_model(tmp_path / f"{name}.gguf", seed=ord(name)).read_bytes())
        environment = hub.environment(tmp_path) | {"ROOST_MODELS_DIR": str(tmp_path / "store"), "XDG_STATE_HOME": str(tmp_path)}
        roost("pull", "a", "b", "--models=own.toml")
    assert "prune FILE" in roost("models", "remove", "a", "--models=own.toml")
    assert "a-Q8_0.gguf" in roost("models", "files")
    roost("models", "prune", "a-Q8_0.gguf")
    assert downloads(tmp_path) == ["b-Q8_0.gguf"]
