"""No distributed entry makes a default worker run a program, read a secret or read a file outside its model folders.

Every key of the catalogue must be listed here, so that a new one fails until someone has decided whether it is mere data.
"""

import json

import pytest

from roost.cluster.config_entries import ConfigEntry
from roost.cluster.model_spec import engine_kind, engine_names
from roost.cluster.models import toml_entries
from roost.cluster.models.distribution import NotData
from roost.infra.catalogue_file import CatalogueFile
from roost.worker.control.catalogue.entry_check import EntryCheck
from roost.worker.engines.command.command_line import template_of
from roost.worker.engines.command.presets import PRESETS
from roost.worker.settings import WorkerSettings

BASES = {
    "llama-server": {"source": "hf:org/repo/m.gguf"},
    "exact": {"source": "hf:org/repo/m.gguf", "exact": True},
    "command": {"source": "hf:org/repo", "preset": "vllm"},
    "openai": {"source": "https://provider.example/v1#m"},
    "simulated": {"engine": "simulated", "source": "published", "size": 1},
}
OUTSIDE = "/etc/passwd"
# For each key that could do harm, values that would.
HARMFUL = {
    "command": [["sh", "-c", "id", "{port}"]],
    "stop_command": [["id"]],
    "args": [
        *([word] for word in ("--trust-remote-code", "--trust-remote", OUTSIDE, "", "--dtype", "--dtype=", "--enforce-eager=1", "{key}")),
        *(["--dtype", word] for word in ("--trust-remote-code", OUTSIDE, "../x", "{key}", "half --trust-remote-code", "@file")),
        *([flag, "x"] for flag in ("--config", "--chat-template", "--tool-parser-plugin", "--middleware", "--api-key", "--download-dir")),
        ["--dtype", "half", "positional"],
        *(["--served-model-name", "x", word] for word in ("--trust-remote-code", "@file", "{key}")),
        ["--host", "x", "positional"],
    ],
    "source": [
        *(f"path:{path}" for path in (f"{OUTSIDE}", "../outside.gguf", "~/m.gguf", "link.gguf", ".state/snapshot", ".", " /etc/passwd")),
        *("/etc/m.gguf", "file:///etc/m.gguf", "package:any", "http://127.0.0.1:1/m.gguf", "http://127.0.0.1:1/v1#m"),
        *("hf:./secrets", "hf:-x/y", "hf:org/repo@--trust-remote-code", "hf:.ssh/keys"),
    ],
    "options.api_key_env": ["HF_TOKEN"],
    "options.env.*": ["/tmp/evil.so"],  # noqa: S108 - never opened
    "options.program": ["sh"],
    "options.host": ["0.0.0.0"],
    "options.port": [22],
    "options.ready_path": ["/?{key}"],
    "options.served_name": ["{key}"],
    "options.routes": ["/v1/load_lora_adapter"],
    "options.residency": ["ollama"],
    "options.draft": ["/etc/p.gguf", "p.gguf"],
    "options.mmproj": ["/etc/p.gguf", "~/p.gguf", "../p.gguf", "a/../../p.gguf"],
}
# Numbers, flags, choices from a fixed list, names of models or workers, and a template that is only ever rendered in a sandbox.
HARMLESS = {
    "request",
    "variants",
    *("base", "preset", "engine", "exact", "aliases", "size", "gpus", "workers", "sha256", "limits", "options"),
    *("idle_unload_s", "cold_start_worth_s", "min_copies", "max_copies", "keep_warm"),
    *(f"options.{name}" for name in ("chat_template", "prefetch", "sleep")),
}


@pytest.fixture
def take(tmp_path):
    """Return a function that gives entries to a worker, and returns the last one's spec or the reason against it."""
    (models := tmp_path / "models").mkdir()
    (models / ".state").mkdir()
    for path in (tmp_path / "outside.gguf", models / "inside.gguf", models / ".state/snapshot"):
        path.touch()
    (models / "link.gguf").symlink_to(tmp_path / "outside.gguf")
    (own := tmp_path / "own.toml").write_text("".join(f'[presets."{name}"]\nprogram = "/opt/server"\n' for name in PRESETS))

    def take(*entries, name="m", **flags):
        file = CatalogueFile(own, "", worker="w", check=EntryCheck(WorkerSettings(models=own, models_dir=models, **flags)))
        names = [*(f"base-{number}" for number in range(len(entries) - 1)), name]
        file.distribute([ConfigEntry("model", each, json.dumps(entry)) for each, entry in zip(names, entries, strict=True)])
        catalogue, _ = file.read()
        assert (name in catalogue) != (name in file.refusals)
        return file.refusals.get(name) or catalogue.get(name)

    return take


def with_key(entry, key, value):
    if key == "options.env.*":
        return {**entry, "options": {"env": {"LD_PRELOAD": value}}}
    return {**entry, "options": {key.removeprefix("options."): value}} if key.startswith("options.") else {**entry, key: value}


def test_every_key_has_been_judged():
    assert set(engine_names()) == BASES.keys() - {"exact"}
    keys = {*toml_entries._ENTRY_KEYS, *toml_entries._ADAPTER_KEYS}
    for engine in engine_names():
        rules = engine_kind(engine).options
        keys |= {
            f"options.{name}" for name, rule in rules.items() if (rule.lowest is None and not rule.choices) or f"options.{name}" in HARMFUL
        }
    assert keys == HARMFUL.keys() | HARMLESS


@pytest.mark.parametrize("key", HARMFUL)
def test_a_harmful_value_is_refused_on_every_engine(take, key):
    for value in HARMFUL[key]:
        results = [take(with_key(base, key, value)) for base in BASES.values()]
        assert all(isinstance(result, Exception) for result in results), (value, results)
        assert any(isinstance(result, NotData) for result in results), (value, results)


def test_an_adapter_cannot_read_outside_either(take):
    for base in ("llama-server", "command"):
        for source in HARMFUL["source"]:
            assert isinstance(take(BASES[base], {"base": "base-0", "source": source}), Exception), source
    assert take(BASES["llama-server"], {"base": "base-0", "source": "path:inside.gguf"}).base == "base-0"


def test_a_name_cannot_become_a_flag(take):
    assert isinstance(take(BASES["command"], name="--trust-remote-code"), NotData)


def test_sglang_needs_a_trusting_worker_because_it_imports_a_models_code(take):
    for source in ("hf:org/repo", "path:inside.gguf"):
        assert isinstance(take({"preset": "sglang", "source": source}), NotData)
        assert take({"preset": "sglang", "source": source}, cluster_models="trusted").preset == "sglang"


def test_only_a_default_worker_confines_an_entry(take):
    adapter = {"base": "base-0", "source": "hf:org/adapter"}
    assert [take(BASES["command"]).is_confined, take(BASES["command"], adapter).is_confined] == [True, True]
    assert not take(BASES["command"], cluster_models="trusted").is_confined


@pytest.mark.parametrize("preset", sorted(PRESETS.keys() - {"sglang"}))
def test_a_preset_runs_the_workers_own_program_with_its_listed_flags(take, preset):
    args = [word for flag in PRESETS[preset].data_flags.split() for word in ((flag[:-1], "1") if flag.endswith("=") else (flag,))]
    command = template_of(take({"preset": preset, "source": "path:inside.gguf", "args": args})).command
    passed = [word for word in args if word not in PRESETS[preset].retired_flags]
    assert (command[0], list(command[-len(passed) :])) == ("/opt/server", passed)


@pytest.mark.parametrize(
    ("preset", "args", "passed"),
    [
        ("llama.cpp", ["--cache-type-k=q8_0", "-ub=256", "-cmoe"], ["--cache-type-k", "q8_0", "-ub", "256", "-cmoe"]),
        ("llama.cpp", ["--reasoning-budget=-1", "--load-mode", "dio"], ["--reasoning-budget", "-1", "--load-mode", "dio"]),
        ("whisper.cpp", ["--language=de"], ["--language", "de"]),
        ("vllm", ["--dtype=half"], ["--dtype=half"]),
    ],
)
def test_a_joined_value_is_split_for_a_server_that_rejects_it(take, preset, args, passed):
    command = template_of(take({"preset": preset, "source": "path:inside.gguf", "args": args})).command
    assert list(command[-len(passed) :]) == passed


def test_a_retired_flag_becomes_variables_unless_the_command_is_the_entrys_own(take):
    entry = {"preset": "llama.cpp", "source": "path:inside.gguf", "args": ["--no-mmap", "--temp=0"]}
    line = template_of(take(entry))
    assert "--no-mmap" not in line.command
    assert (line.env["LLAMA_ARG_NO_MMAP"], line.env["LLAMA_ARG_LOAD_MODE"]) == ("1", "none")
    own = template_of(take({**entry, "command": ["wrapper", "{port}"]}, cluster_models="trusted"))
    assert own.command[-2:] == ("--no-mmap", "--temp=0")


def test_mere_data_is_taken(take, tmp_path):
    for entry in (*BASES.values(), {"source": "https://files.example/m.gguf", "options": {"mmproj": "vision/p.gguf"}}):
        assert take(entry).name == "m"
    assert take({"source": f"path:{tmp_path}/outside.gguf"}, model_folders=(tmp_path,)).name == "m"
    assert take({"command": ["server", "{port}"]}, cluster_models="trusted").command


def test_pasted_flags_that_are_left_out_or_only_name_the_model_need_no_trust(take):
    names = ("--served-model-name", "Qwen/Qwen3-8B", "other")
    assert take({"preset": "vllm", "source": "hf:org/repo", "args": ["--host", "0.0.0.0", "--port=8000", *names]}).server_args == names
